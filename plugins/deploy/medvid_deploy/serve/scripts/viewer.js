// Plays the result's video in step with slider and curves, and reports what the visitor points at.
const resultElement = document.getElementById("result");
const one = (selector) => resultElement.querySelector(selector);
const all = (selector) => resultElement.querySelectorAll(selector);
const about = (name) => Number(one(".viewer").dataset[name]);
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
// When each frame is shown, in seconds, if they are not evenly spaced.
const times = () => (one(".viewer").dataset.times?.match(/\d+/g) ?? []).map((ms) => ms / 1000);

function frame() {
  const [now, uneven] = [one("video").currentTime, times()];
  const number = uneven.length ? uneven.findLastIndex((time) => time <= now) : Math.floor(now * about("fps") + 0.05);
  return clamp(number, 0, about("frames") - 1);
}

function show(number) {
  const uneven = times();
  one("video").pause();
  one("video").currentTime = uneven.length ? uneven[number] + 0.0005 : (number + 0.5) / about("fps");
}

// `html` is what the server has rendered, or empty. A new result for the same clip keeps the choice of outlines.
function showResult(html, isSameClip) {
  const hidesOutlines = isSameClip && one(".overlay:not(:checked)");
  resultElement.innerHTML = html;
  if (!html) return;
  if (hidesOutlines) one(".overlay")?.click();
  if (!one("video").autoplay) show(about("start"));
}

function follow() {
  requestAnimationFrame(follow);
  const video = one("video");
  if (!video || !video.readyState) return;
  const now = frame();
  const say = (node, text) => node.textContent === text || (node.textContent = text);
  one("[type=range]").value = now;
  say(one(".controls output"), `frame ${now} of 0–${about("frames") - 1}`);
  say(one(".play"), video.paused ? "Play" : "Pause");
  for (const mark of all("[data-frame]")) mark.classList.toggle("now", Number(mark.dataset.frame) === now);
  for (const cursor of all(".curve [id$='-cursor']")) {
    const { width } = one(".curve [id$='-span']").getBBox();
    cursor.setAttribute("transform", `translate(${(width * now) / Math.max(1, about("frames") - 1)})`);
  }
}
follow();

resultElement.addEventListener("input", (event) => event.target.type === "range" && show(Number(event.target.value)));
resultElement.addEventListener("click", (event) => {
  const [seek, curve] = [event.target.closest("[data-seek]"), event.target.closest(".curve")];
  if (event.target.closest(".play")) one("video").paused ? one("video").play() : one("video").pause();
  if (seek) show(Number(seek.dataset.seek));
  if (curve) {
    const span = curve.querySelector("[id$='-span']").getBoundingClientRect();
    show(Math.round(clamp((event.clientX - span.left) / (span.width || 1), 0, 1) * (about("frames") - 1)));
  }
});

// In pixels of the source, with (0, 0) at the centre of the first.
function place(event) {
  const [box, { width, height }] = [one(".screen").getBoundingClientRect(), one(".screen svg").viewBox.baseVal];
  return [
    clamp(((event.clientX - box.left) / box.width) * width - 0.5, 0, width - 1),
    clamp(((event.clientY - box.top) / box.height) * height - 0.5, 0, height - 1),
  ];
}

let pressed = null;
let pressedFrame = 0; // a new result may arrive during a drag, and rest at another frame
function dragged(event) {
  const [[x0, y0], [x1, y1]] = [place(pressed), place(event)];
  return [Math.min(x0, x1), Math.min(y0, y1), Math.max(x0, x1), Math.max(y0, y1)];
}

resultElement.addEventListener("pointerdown", (event) => {
  if (event.button || !event.target.closest(".pointable")) return;
  pressedFrame = frame();
  show(pressedFrame);
  pressed = event;
  event.target.setPointerCapture(event.pointerId);
});
resultElement.addEventListener("pointermove", (event) => {
  if (!pressed) return;
  const [x, y, right, bottom] = dragged(event);
  Object.entries({ x, y, width: right - x, height: bottom - y }).forEach((pair) => one(".drag").setAttribute(...pair));
});
resultElement.addEventListener("pointercancel", () => (pressed = null));
resultElement.addEventListener("pointerup", (event) => {
  if (!pressed) return;
  const far = Math.min(Math.abs(event.clientX - pressed.clientX), Math.abs(event.clientY - pressed.clientY)) > 6;
  const shape = far ? { box: dragged(event) } : { point: place(pressed) };
  one(".drag").removeAttribute("width");
  pressed = null;
  resultElement.dispatchEvent(new CustomEvent("gesture", { detail: { frame: pressedFrame, ...shape } }));
});
