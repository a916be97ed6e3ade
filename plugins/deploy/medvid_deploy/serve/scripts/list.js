// Shows the queue as a list, and the chosen clip beside it. Names and reasons are only ever set as text.
const LOST =
  "The connection to the server is lost. Your clips are sent as soon as it is back. If it has a new address, open that.";
const NO_FILE = "That was a text or a link, not a file. Save the clip on this computer, and drop it from there.";

const byId = (id) => document.getElementById(id);
const connection = new Connection(JSON.parse(document.body.dataset.status), showConnection);
const queue = new ClipQueue(connection, showClip);
const rows = new Map(); // by clip
const nameCounts = new Map();
let chosenClip = null;
let displayed = { clip: null, result: "" };
let wasLost = false;
let summaryRequest = 0;

// An element without a text is hidden.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
  element.hidden = !text;
}

// `files` yields `{name, file}` or `{name, reason}`. The first is shown; the others wait in the list.
async function takeFiles(files) {
  let isFirst = true;
  for await (const { name, file, reason } of files) {
    const clip = new Clip(name, file);
    addRow(clip);
    queue.add(clip, reason);
    if (isFirst) choose(clip);
    isFirst = false;
  }
  setText(byId("hint"), isFirst ? NO_FILE : "");
  byId("hint").scrollIntoView({ block: "nearest" });
}

function addRow(clip) {
  const row = byId("row").content.firstElementChild.cloneNode(true);
  const count = (nameCounts.get(clip.name) ?? 0) + 1;
  nameCounts.set(clip.name, count);
  row.querySelector("bdi").textContent = clip.name;
  if (count > 1) row.querySelector(".name").append(` (${count})`);
  row.querySelector(".choose").addEventListener("click", () => choose(clip));
  row.querySelector(".retry").addEventListener("click", () => queue.resend(clip));
  row.querySelector(".remove").addEventListener("click", () => removeClips([clip]));
  row.querySelector(".remove").ariaLabel = `Remove ${clip.name}`;
  rows.set(clip, row);
  byId("clips").append(row);
}

function removeClips(clips) {
  const index = [...queue.clips].indexOf(chosenClip);
  for (const clip of clips) {
    queue.remove(clip);
    rows.get(clip).remove();
    rows.delete(clip);
  }
  const left = [...queue.clips];
  if (!left.length) nameCounts.clear();
  if (!queue.clips.has(chosenClip)) choose(left[index] ?? left.at(-1) ?? null);
  showSummary();
}

function choose(clip) {
  rows.get(chosenClip)?.querySelector(".choose").removeAttribute("aria-current");
  chosenClip = clip;
  document.body.classList.toggle("has-clips", Boolean(clip));
  rows.get(clip)?.querySelector(".choose").setAttribute("aria-current", "true");
  rows.get(clip)?.scrollIntoView({ block: "nearest" });
  showChosen();
}

function describeState(clip) {
  return {
    waiting: connection.isLost ? "Waiting for the connection …" : "Waiting for its turn …",
    sending: `Sending, ${Math.floor(100 * clip.sentFraction)} % …`,
    predicting: "With the model …",
    done: "Ready",
    failed: clip.reason,
  }[clip.state];
}

function showClip(clip) {
  const row = rows.get(clip);
  row.dataset.state = clip.state;
  setText(row.querySelector(".state"), describeState(clip));
  row.querySelector(".retry").hidden = !clip.canRetry;
  if (clip === chosenClip) showChosen();
  cancelAnimationFrame(summaryRequest);
  summaryRequest = requestAnimationFrame(showSummary);
}

function showChosen() {
  const clip = chosenClip;
  const shown = byId("shown");
  const result = clip?.result ?? "";
  const name = rows.get(clip)?.querySelector(".name").cloneNode(true) ?? "";
  shown.querySelector(".clip-name").replaceChildren(name);
  setText(shown.querySelector(".waiting"), clip?.isPending ? describeState(clip) : "");
  setText(shown.querySelector(".problem"), clip?.reason ?? "");
  shown.classList.toggle("has-result", Boolean(result));
  if (clip !== displayed.clip || result !== displayed.result) showResult(result, clip === displayed.clip);
  displayed = { clip, result };
}

function showSummary() {
  const clips = [...queue.clips];
  const counts = {
    ready: clips.filter((clip) => clip.state === "done").length,
    failed: clips.filter((clip) => clip.state === "failed").length,
    "to go": clips.filter((clip) => clip.isPending).length,
  };
  const parts = Object.entries(counts).filter(([, count]) => count);
  setText(byId("summary"), parts.map(([words, count]) => `${count} ${words}`).join(", "));
}

function showConnection() {
  setText(byId("lost"), connection.refusal || (connection.isLost ? LOST : ""));
  setText(byId("limits"), connection.status.limits);
  if (connection.isLost !== wasLost) queue.clips.forEach(showClip);
  wasLost = connection.isLost;
}

byId("remove-all").addEventListener("click", () => removeClips([...queue.clips]));
addEventListener("beforeunload", (event) => {
  if ([...queue.clips].some((clip) => clip.isPending)) event.preventDefault();
});

const pointing = byId("pointing");
if (pointing) {
  const changeGestures = (gestures) => {
    if (gestures.length !== chosenClip.gestures.length) queue.resend(chosenClip, gestures);
  };
  byId("result").addEventListener("gesture", ({ detail }) => {
    const { structure, side } = pointing.elements;
    const gesture = { ...detail, structure: Number(structure.value), inside: side.value === "inside" };
    changeGestures([...chosenClip.gestures, gesture]);
  });
  byId("undo").addEventListener("click", () => changeGestures(chosenClip.gestures.slice(0, -1)));
  byId("clear").addEventListener("click", () => changeGestures([]));
}
