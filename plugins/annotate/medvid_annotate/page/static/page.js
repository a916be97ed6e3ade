// The page: what is chosen, the lists and buttons, and the talk with the server, which stores every edit at once.

import { Stage } from "./stage.js";
import { Timeline } from "./timeline.js";

const $ = (id) => document.getElementById(id);
const HINTS = {
  inside: "In ultrasound, begin with a box. Otherwise click inside the object, or on what its mask misses. A right click marks what does not belong to it.",
  outside: "Click on what does not belong to the object.",
  box: "Drag a box around the object. A box elsewhere marks a second one.",
  brush: "Paint to add to the mask. This class then counts as drawn on this frame.",
  eraser: "Paint to take away from the mask. This class then counts as drawn on this frame.",
};
const ORIGINS = {
  drawn: ["Drawn", "Following never changes it."],
  prompted: ["Prompted", "The model made this mask from your clicks or box. Accept it to keep it as drawn."],
  model: ["Model-labelled", ""],
  absent: ["Not in this video", "It was found absent, and is marked on no frame."],
  none: ["Unlabelled", ""],
};
// Undo takes back only what was done in this tab. A duplicated tab inherits the storage, and needs a name of its own.
if (performance.getEntriesByType("navigation")[0]?.type !== "reload") delete sessionStorage.tab;
const tab = (sessionStorage.tab ??= crypto.randomUUID());
const stage = new Stage($("stage"), mayEdit, edit);
const timeline = new Timeline($("timeline"), (frame) => (pause(), go({ frame })));
const chosen = { video: 0, frame: 0, label: 0 };
let project = null; // the last answer of api/state
let order = []; // the numbers of the videos as they are listed. It stays until a reload, so that none moves away
let video = null; // size and timing of the video on the stage
let shown = null; // the frame on the stage: {video, frame, image, layers, drawn, open, doubt}
let edits = Promise.resolve(), unsent = 0, offline = false, segmenting = false, playing = null, reviewed = -1;

async function request(path, body) {
  const options = body && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(`api/${path}`, options).catch(() => {
    const text = "The page has lost its server. Start medvid-run annotate again, and open the address that it prints.";
    throw Object.assign(new Error(text), { offline: true });
  });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

const ask = async (path, body) => (await request(path, body)).json();
const pathOf = ({ video, frame }) => `videos/${video}/frames/${frame}`;
const paints = (tool) => tool === "brush" || tool === "eraser";
const same = (one, other) => one?.video === other.video && one.frame === other.frame;

function complain(problem) {
  $("problem").hidden = !problem;
  $("problem").firstChild.textContent = problem?.message ?? problem ?? "";
}

/** Return a function that runs `work`, never twice at a time, and once more if it was called meanwhile. */
function latest(work) {
  let running = null, again = false;
  return () => {
    again = true;
    return (running ??= (async () => {
      while (again) {
        again = false;
        await work().catch((problem) => (pause(), complain(problem)));
      }
      running = null;
    })());
  };
}

const loadState = latest(async () => {
  const before = project, { video } = chosen;
  try {
    project = { ...(await ask(`state?video=${video}&tab=${tab}`)), video };
  } catch (problem) {
    offline = true;
    showKept();
    throw problem;
  }
  if (!before) order = [...new Set([...project.ranked.map(({ video }) => video), ...project.videos.keys()])];
  if (offline) complain(null);
  offline = false;
  if (project.job.problem && before && (before.job.problem !== project.job.problem || before.job.turn !== project.job.turn)) complain(project.job.problem);
  const moved = project.classes.findIndex(({ name }) => name === before?.classes[chosen.label]?.name);
  if (moved >= 0) chosen.label = moved; // another tab may have deleted a class above it
  chosen.label = Math.max(0, Math.min(chosen.label, project.classes.length - 1)); // another tab may have deleted it
  if (before && (before.revision !== project.revision || before.job.done !== project.job.done || before.job.running !== project.job.running)) loadFrame();
  showProject();
});

const loadFrame = latest(async () => {
  const place = { video: chosen.video, frame: chosen.frame };
  if (video?.number !== place.video) {
    stage.open((shown = video = null));
    showFrame();
    video = { ...(await ask(`videos/${place.video}`)), number: place.video };
    stage.open(video);
  }
  const answered = stage.waiting.filter((gesture) => gesture.answered);
  const picture = async () => createImageBitmap(await (await request(`${pathOf(place)}/image`)).blob());
  const [image, marks] = await Promise.all([same(shown, place) ? shown.image : picture(), ask(pathOf(place))]);
  if (stage.drawing && !same(shown, place)) stage.cancel();
  if (shown?.image !== image) shown?.image.close();
  stage.waiting = same(shown, place) ? stage.waiting.filter((gesture) => !answered.includes(gesture)) : [];
  shown = { ...place, image, ...marks };
  showFrame();
  if (!playing && marks.layers.some((layer) => layer.pending)) segment();
});

/** Have the model make the masks of the clicks on this frame. */
const segment = latest(async () => {
  if (!shown?.layers.some((layer) => layer.pending)) return;
  segmenting = true;
  showFrame();
  const turn = edits;
  try {
    await ask(`${pathOf(shown)}/segment`, {});
    await loadFrame();
  } catch (problem) {
    if (!problem.offline) await loadState(); // a refused click has been withdrawn
    if (turn === edits) throw problem; // otherwise it is about marks that have changed since
  } finally {
    segmenting = false;
    showFrame();
  }
});

function go(wanted) {
  if (!project) return;
  const within = (value, count) => Math.max(0, Math.min(Math.trunc(value) || 0, count - 1));
  const before = { ...chosen };
  Object.assign(chosen, wanted);
  chosen.video = within(chosen.video, project.videos.length);
  chosen.label = within(chosen.label, project.classes.length);
  if (before.video !== chosen.video) pause(), complain(null), (chosen.frame = wanted.frame ?? 0);
  chosen.frame = within(chosen.frame, project.videos[chosen.video].frames);
  if (project.video !== chosen.video) loadState();
  showProject();
  showFrame();
  return loadFrame();
}

/** Show a video; a proposed one at its least reliable frame. */
function openVideo(video) {
  const frame = project.ranked.find((ranked) => ranked.video === video)?.frame ?? 0;
  if (video !== undefined && (video !== chosen.video || !shown)) go({ video, frame });
}

function mayEdit(tool) {
  if (playing) return pause(), false;
  if (!project.classes.length) return complain("Name a class first, such as nodule."), $("class-name").focus(), false;
  const prompting = (segmenting && shown?.layers[chosen.label]?.pending) || stage.waiting.some((each) => !paints(each.tool));
  if ((paints(tool) || tool === "accept") && prompting) return complain("The model is still making this mask. Go on once it shows."), false;
  return shown !== null;
}

/** Send changes one after the other, in the order in which they were made. */
function change(work) {
  unsent++;
  complain(null);
  showKept();
  edits = edits.then(work).catch(complain).then(() => {
    unsent--;
    loadFrame();
    loadState();
  });
}

/** Store a gesture or the press of a button. Brush and accepting start from the mask that the person was looking at. */
function edit(gesture) {
  const path = pathOf(shown), label = chosen.label + 1, { revision, layers } = shown;
  const seen = Object.fromEntries(layers.map((layer, number) => [number + 1, layer.whole ?? []]));
  if (gesture.path) stage.waiting.push(gesture), stage.draw();
  const { tool, radius } = gesture;
  change(() => ask(path, { tab, label, tool, path: gesture.path, radius, seen, revision }).finally(() => (gesture.answered = true)));
}

function retrace(way) {
  pause();
  change(async () => void go(await ask(way, { tab })));
}

function showKept() {
  $("kept").textContent = offline ? "Not connected" : unsent ? "Storing…" : "Your edits are stored";
  $("kept").classList.toggle("lost", offline);
}

/** Fill a list with buttons, keeping those that are there, so that the keyboard's focus stays. */
function fill(list, rows) {
  while (list.children.length > rows.length) list.lastChild.remove();
  rows.forEach(({ title, note, colour, current, action }, number) => {
    if (!list.children[number]) list.insertAdjacentHTML("beforeend", "<li><button><i></i><span></span><small></small></button></li>");
    const button = list.children[number].firstChild, [chip, first, second] = button.children;
    if (current && button.ariaCurrent !== "true") requestAnimationFrame(() => button.scrollIntoView({ block: "nearest" }));
    Object.assign(button, { ariaCurrent: String(current), onclick: action });
    chip.hidden = !colour;
    chip.style.background = colour ?? "";
    say(first, title);
    say(second, note ?? "");
  });
}

function say(element, text) {
  if (element.textContent !== text) element.textContent = text; // a screen reader would repeat it
}

function showProject() {
  const { videos, classes, review, job } = project, here = project.video === chosen.video, { frames } = videos[chosen.video];
  say($("folder"), project.folder);
  const priorities = new Map(project.ranked.map(({ video }, index) => [video, ` · priority ${index + 1}`]));
  fill($("videos"), order.map((video) => ({
    title: videos[video].name, note: videos[video].note + (priorities.get(video) ?? ""), current: video === chosen.video,
    action: () => openVideo(video),
  })));
  fill($("classes"), classes.map(({ name, colour }, label) => ({ title: name, colour, current: label === chosen.label, action: () => go({ label }) })));
  fill($("review"), review.map((item, number) => ({
    title: `${videos[item.video].name}, frame ${item.frame}`, note: item.reason, current: same(item, chosen), action: () => toReview(number),
  })));
  say($("to-review"), project.doubtful ? `(${project.doubtful})` : "");
  $("no-review").hidden = review.length > 0;
  $("undo").disabled = !project.undo;
  $("redo").disabled = !project.redo;
  $("rename").disabled = $("delete").disabled = !classes.length;
  $("follow").hidden = job.running;
  $("discard").hidden = job.running || !(here && project.proposed);
  say($("follow"), here && project.proposed ? "Apply my marks" : "Follow the objects");
  $("stop").hidden = $("progress").hidden = !job.running;
  $("stop").disabled = job.stopping;
  if (job.done) Object.assign($("progress"), { max: job.total, value: job.done });
  else $("progress").removeAttribute("value");
  say($("following"), job.running ? job.text : here ? project.advice : "");
  Object.assign($("frame"), { max: frames - 1 });
  if (document.activeElement !== $("frame")) $("frame").value = chosen.frame;
  say($("last"), `of 0–${frames - 1}`);
  const listed = review.filter((item) => item.video === chosen.video).map((item) => item.frame);
  timeline.draw(here ? project.origins : "u".repeat(frames), chosen.frame, listed);
  showKept();
}

/** Return what the panel says of the chosen class. It says "Drawn" only if the data set counts the frame as drawn. */
function describeOrigin(origin, layer, classes) {
  if (origin === "drawn" && !shown.drawn) {
    const open = shown.open.map((label) => classes[label - 1]?.name).join(", ");
    const note = open ? `The frame counts as drawn once you also accept or draw: ${open}.` : "Follow your marks first.";
    return { chip: "prompted", title: "Partly drawn", note };
  }
  const [title, note] = ORIGINS[origin];
  if (origin === "model" && shown.doubt) return { chip: "doubtful", title, note: `Unreliable: ${shown.doubt}.` };
  return { chip: origin, title, note: layer?.pending ? "" : note };
}

function showFrame() {
  const classes = project?.classes ?? [], label = classes[chosen.label];
  const layer = shown?.layers[chosen.label], origin = layer?.origin ?? "none";
  for (const [number, each] of (shown?.layers ?? []).entries()) {
    Object.assign(each, { chosen: each === layer, colour: classes[number]?.colour ?? "#fff" });
  }
  Object.assign(stage, { picture: shown, colour: label?.colour ?? "#fff" }).draw();
  const { chip, title, note } = describeOrigin(origin, layer, classes), [icon, words, more] = $("origin").children;
  icon.className = chip;
  say(words, layer?.whole?.length === 1 && origin !== "absent" ? `${title}: nothing here` : title);
  say(more, note);
  $("accept").disabled = !shown?.layers.some((each) => each.runs && !each.settled) || shown.layers.some((each) => each.pending);
  $("nothing").disabled = !shown || !label;
  $("clear").disabled = !layer?.own;
  $("stage").classList.toggle("busy", segmenting);
  $("stage").dataset.shows = shown ? `${shown.video}/${shown.frame}` : "";
  say($("hint"), segmenting ? "The model is making the mask…" : label ? HINTS[stage.tool] : "Name a class, such as nodule, to begin.");
}

function useTool(tool) {
  stage.tool = tool;
  for (const button of $("tools").children) button.ariaPressed = String(button.dataset.tool === tool);
  $("width").classList.toggle("unused", !paints(tool));
  showFrame();
}

function resizeBrush(by) {
  stage.brush = $("size").value = Math.min(Math.max($("size").valueAsNumber + by, 1), 100);
  stage.draw();
}

function toReview(number) {
  const item = project.review.at((reviewed = number % project.review.length || 0));
  if (item) pause(), go({ video: item.video, frame: item.frame });
}

/** Step through the review list. A corrected frame leaves it, and the next one takes its place. */
function stepReview(way) {
  const at = project.review.findIndex((item) => same(item, chosen));
  toReview(at >= 0 ? at + way : Math.max(reviewed, 0) + Math.min(way, 0));
}

async function play() {
  if (!video) return;
  const turn = (playing = {});
  $("play").textContent = "Pause";
  while (playing === turn) { // every frame is shown, even if that is slower than life
    const due = new Promise((done) => setTimeout(done, 1000 / video.fps));
    await Promise.all([due, go({ frame: (chosen.frame + 1) % project.videos[chosen.video].frames })]);
  }
}

function pause() {
  playing = null;
  $("play").textContent = "Play";
}

/** Ask before a change, and make it if the person agrees. With a `text`, they may edit it, and `work` receives it. */
function confirmed({ title, consequence, verb, text }, work) {
  say($("question-title"), title);
  say($("consequence"), consequence);
  say($("agree"), verb);
  Object.assign($("answer"), { hidden: text === undefined, value: text ?? "" });
  Object.assign($("question"), { returnValue: "", onclose: () => $("question").returnValue && change(() => work($("answer").value)) });
  $("question").showModal();
  $("answer").select();
}

function renameClass(label) {
  const { name } = project.classes[label];
  const { revision } = project;
  confirmed({ title: `Rename ${name}`, consequence: "The new name holds for all videos. If it is a class of your own files, the two become one.", verb: "Rename", text: name },
    (name) => ask(`classes/${label + 1}`, { name, revision }));
}

function deleteClass(label) {
  const { revision } = project;
  const consequence = "Its marks and masks go from all videos, and Undo cannot bring them back. The other classes stay whole. A copy of your drawings stays in the output folder.";
  confirmed({ title: `Delete ${project.classes[label].name}?`, consequence, verb: "Delete" }, () => ask(`classes/${label + 1}/delete`, { revision }));
}

function discardProposal(video) {
  const consequence = "The model's masks go from this video, and your own marks stay. You can then follow them through the video.";
  confirmed({ title: "Discard the proposal?", consequence, verb: "Discard" }, () => ask(`videos/${video}/discard`, {}));
}

const step = (by) => (pause(), go({ frame: chosen.frame + by }));
const stepVideo = (by) => openVideo(order[order.indexOf(chosen.video) + by]);
const CLICKS = {
  "zoom-in": () => stage.zoom(1.5), "zoom-out": () => stage.zoom(1 / 1.5), fit: () => stage.zoom(0),
  undo: () => retrace("undo"), redo: () => retrace("redo"),
  back: () => step(-1), forth: () => step(1), play: () => (playing ? pause() : play()),
  accept: () => mayEdit("accept") && edit({ tool: "accept" }),
  nothing: () => mayEdit() && edit({ tool: "nothing" }),
  clear: () => mayEdit() && edit({ tool: "clear" }),
  follow: (_, { video } = chosen) => change(() => ask(`videos/${video}/follow`, {})),
  discard: () => discardProposal(chosen.video),
  rename: () => renameClass(chosen.label),
  delete: () => deleteClass(chosen.label),
  stop: () => change(() => ask("stop", {})),
  help: () => $("keys").showModal(),
  copy: () => navigator.clipboard.writeText($("command").textContent).then(() => say($("copy"), "Copied"), complain),
  save: () => change(async () => {
    const { summary, command } = await ask("save", {});
    say($("summary"), summary);
    say($("command"), command);
    say($("copy"), "Copy the command");
    $("saved").showModal();
  }),
};
for (const [id, action] of Object.entries(CLICKS)) $(id).onclick = action;
for (const button of $("tools").children) button.onclick = () => useTool(button.dataset.tool);
$("problem").lastChild.onclick = () => complain(null);
$("size").oninput = () => resizeBrush(0);
$("overlay").onchange = () => Object.assign(stage, { overlay: $("overlay").checked }).draw();
for (const id of ["opacity", "brightness", "contrast"]) {
  ($(id).oninput = () => Object.assign(stage, { [id]: $(id).valueAsNumber / 100 }).draw())(); // a reload may keep the slider
}
$("frame").onchange = () => (pause(), go({ frame: $("frame").valueAsNumber }));
$("new-class").onsubmit = (event) => {
  event.preventDefault();
  change(async () => {
    const { label } = await ask("classes", { name: $("class-name").value });
    $("class-name").value = "";
    $("stage").focus();
    await loadState();
    go({ label: label - 1 });
  });
};
// After a click with the mouse, Space must play, and not press that button again.
addEventListener("click", ({ detail, target }) => {
  if (detail && target.closest("button, [type=checkbox], [type=range]") && !document.querySelector("dialog[open]")) $("stage").focus({ preventScroll: true });
});

const press = (id) => () => $(id).hidden || $(id).click();
const KEYS = {
  i: () => useTool("inside"), o: () => useTool("outside"), x: () => useTool("box"), b: () => useTool("brush"), e: () => useTool("eraser"),
  "[": () => resizeBrush(-2), "]": () => resizeBrush(2),
  a: press("accept"), n: press("nothing"), delete: press("clear"), backspace: press("clear"), f: press("follow"), h: press("overlay"),
  "+": press("zoom-in"), "=": press("zoom-in"), "-": press("zoom-out"), 0: press("fit"), "?": press("help"), " ": press("play"),
  arrowleft: () => step(-1), arrowright: () => step(1), home: () => step(-chosen.frame), end: () => step(Number.MAX_SAFE_INTEGER),
  pageup: () => stepVideo(-1), pagedown: () => stepVideo(1),
  r: ({ shiftKey }) => stepReview(shiftKey ? -1 : 1),
  enter: () => stage.press(),
  escape: () => (stage.drawing ? stage.cancel() : $("problem").hidden ? press("stop")() : complain(null)),
};
const WAYS = { arrowleft: [-1, 0], arrowright: [1, 0], arrowup: [0, -1], arrowdown: [0, 1] };

function actionOf({ key, target, shiftKey, altKey, ctrlKey, metaKey }) {
  key = key?.toLowerCase();
  if ((ctrlKey || metaKey) && key === "s") return press("save");
  if (target.matches("#class-name, #frame") || (target.matches("[type=range]") && key in WAYS)) return null;
  if (target.matches("button, input") && (key === " " || key === "enter")) return null;
  // Control with Alt is how some keyboards type brackets.
  if (metaKey || (ctrlKey && !altKey)) return { z: () => retrace(shiftKey ? "redo" : "undo"), y: () => retrace("redo") }[key];
  if (shiftKey && key in WAYS) return () => ($("stage").focus(), stage.nudge(...WAYS[key], altKey));
  if (altKey && !"[]".includes(key)) return null;
  return /^[1-9]$/.test(key) ? () => go({ label: key - 1 }) : KEYS[key];
}

addEventListener("keydown", (event) => {
  const action = project && !document.querySelector("dialog[open]") && actionOf(event);
  if (action) event.preventDefault(), action(event);
});
addEventListener("beforeunload", (event) => unsent && event.preventDefault());
// A reload comes back to its frame. Each start of the command has another path, and begins at the top of the list.
addEventListener("pagehide", () => project && (sessionStorage[location.pathname] = JSON.stringify(chosen)));

for (const textContent of Object.values(HINTS)) $("hints").append(Object.assign(document.createElement("p"), { textContent, ariaHidden: "true" }));
useTool("inside");
for (let started = false; ; ) { // other tabs and the model change the project too
  if (!document.hidden || !started) await loadState();
  if (project && !started) {
    started = true;
    if (location.pathname in sessionStorage) go(JSON.parse(sessionStorage[location.pathname]));
    else openVideo(order[0]);
  }
  await new Promise((done) => setTimeout(done, project?.job.running ? 400 : 1000));
}
