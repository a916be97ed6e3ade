// Finds the files in each drop on the page and in each choice of the file chooser, and hands them to `takeFiles`.
// It runs before the rest of the page has arrived: a browser would answer a drop that nobody takes by opening the file.
const pageLoaded = new Promise((resolve) => addEventListener("DOMContentLoaded", resolve));
const UNREADABLE =
  "The browser cannot read it. It may have been moved or changed, or you lack the permission. Drop it again.";

const isImage = (file) => file.type.startsWith("image/") && !connection.findEnding(file.name);

async function listFolder(folder) {
  const reader = folder.createReader();
  const entries = [];
  for (;;) {
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (!batch.length) return entries.sort((a, b) => a.name.localeCompare(b.name, undefined, { numeric: true }));
    entries.push(...batch);
  }
}

// Yields `{name, file}` for each file at any depth, or `{name, reason}`. The images of a folder share one reason.
async function* walkFolder(folder, path) {
  const entries = await listFolder(folder).catch(() => null);
  if (!entries?.length) {
    yield { name: path, reason: entries ? "This folder is empty." : UNREADABLE };
    return;
  }
  const images = [];
  for (const entry of entries) {
    const name = path + entry.name;
    if (entry.isDirectory) {
      yield* walkFolder(entry, `${name}/`);
      continue;
    }
    const file = await new Promise((resolve) => entry.file(resolve, () => resolve(null)));
    if (!file) yield { name, reason: UNREADABLE };
    else if (isImage(file)) images.push({ name, file });
    else yield { name, file };
  }
  if (images.length > 1) {
    const advice = "If they are the frames of a clip, join them into one video file.";
    yield { name: path, reason: `This folder holds ${images.length} images, and the page takes clips. ${advice}` };
  } else {
    yield* images;
  }
}

async function* walkDrop(items) {
  for (const { entry, file } of items) {
    if (entry?.isDirectory) yield* walkFolder(entry, `${entry.name}/`);
    else if (file) yield { name: file.name, file };
    else if (entry) yield { name: entry.name, reason: UNREADABLE };
  }
}

const markDragging = (isDragging) => document.documentElement.classList.toggle("dragging", isDragging);

for (const type of ["dragenter", "dragover"]) {
  addEventListener(type, (event) => {
    event.preventDefault();
    markDragging(event.dataTransfer.types.includes("Files"));
  });
}
addEventListener("dragleave", (event) => {
  if (!event.relatedTarget) markDragging(false);
});

addEventListener("drop", (event) => {
  event.preventDefault();
  markDragging(false);
  // The browser empties the items once this handler has returned.
  const items = [...event.dataTransfer.items].map((item) => ({
    entry: item.webkitGetAsEntry(),
    file: item.getAsFile(),
  }));
  pageLoaded.then(() => takeFiles(walkDrop(items)));
});

addEventListener("change", ({ target: chooser }) => {
  if (chooser.type !== "file" || !chooser.files.length) return;
  const chosen = [...chooser.files].map((file) => ({ name: file.name, file }));
  chooser.value = ""; // or else the same file could not be chosen again
  pageLoaded.then(() => takeFiles(chosen));
});
