// The frame on the screen: zoom, masks, marks, and the gestures of the tools.
// Positions are in pixels of the frame: (0, 0) is the top left corner of the first pixel, and (0.5, 0.5) its centre.

const MOST_ZOOM = 64; // CSS pixels for one pixel of the frame
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);

/** Give a canvas one pixel for each of the display's, and return its context, scaled to CSS pixels, and its size. */
export function sharp(canvas) {
  const { width, height } = canvas.getBoundingClientRect();
  canvas.width = Math.max(1, Math.round(width * devicePixelRatio));
  canvas.height = Math.max(1, Math.round(height * devicePixelRatio));
  const pen = canvas.getContext("2d");
  pen.scale(canvas.width / width, canvas.height / height);
  return { pen, width, height };
}

/** Return the area and the outline of a mask, given the lengths of its runs along the rows, background first. */
function shapes(runs, width, height) {
  const area = new Path2D(), outline = new Path2D(), inside = new Uint8Array(width * height), spans = [];
  let start = 0;
  runs.forEach((length, number) => {
    const end = start + length;
    for (let at = start; number % 2 && at < end; ) {
      const y = Math.floor(at / width), stop = Math.min(end, (y + 1) * width);
      spans.push([at - y * width, stop - y * width, y]);
      inside.fill(1, at, stop);
      at = stop;
    }
    start = end;
  });
  const line = (x0, y0, x1, y1) => (outline.moveTo(x0, y0), outline.lineTo(x1, y1));
  for (const [left, right, y] of spans) {
    area.rect(left, y, right - left, 1);
    line(left, y, left, y + 1);
    line(right, y, right, y + 1);
    for (let x = left; x < right; x++) {
      if (!inside[(y - 1) * width + x]) line(x, y, x + 1, y);
      if (!inside[(y + 1) * width + x]) line(x, y + 1, x + 1, y + 1);
    }
  }
  return { area, outline };
}

export class Stage {
  tool = "inside";
  brush = 16; // diameter, in heights of a pixel
  colour = "#fff";
  overlay = true;
  opacity = 0.25; // of the area of a mask
  brightness = 1; // this and the contrast change only what is shown
  contrast = 1;
  picture = null; // {image, layers: [{colour, runs, points, boxes, chosen}]}
  waiting = []; // gestures that the server has not answered yet
  #video = null;
  #view = null; // null: the whole frame; else its scale, and the position at the centre of the canvas
  #pointer = null;
  #byKeys = false;
  #gesture = null;
  #panning = null;
  #lastAdjusted = null;

  /** `mayStart(tool)` says whether a gesture may begin, and `finished(gesture)` receives it. */
  constructor(canvas, mayStart, finished) {
    Object.assign(this, { canvas, mayStart, finished });
    new ResizeObserver(() => this.draw()).observe(canvas);
    addEventListener("resize", () => this.draw()); // also when only the display's pixel ratio changes
    canvas.oncontextmenu = canvas.onmousedown = (event) => event.preventDefault();
    canvas.onpointerdown = (event) => this.#down(event);
    canvas.onpointermove = (event) => this.#move(event);
    canvas.onpointerup = () => this.#up();
    canvas.onpointercancel = () => this.cancel();
    canvas.onpointerleave = () => this.#gesture || this.#byKeys || ((this.#pointer = null), this.draw());
    canvas.addEventListener("wheel", (event) => {
      event.preventDefault();
      if (this.picture) this.zoom(Math.exp(-clamp(event.deltaY * (event.deltaMode ? 30 : 1), -200, 200) / 400), this.#at(event));
    }, { passive: false });
  }

  get drawing() {
    return this.#gesture !== null;
  }

  /** Start on a video: {width, height, aspect}, the last being the width of a pixel over its height. */
  open(video) {
    this.#video = video;
    this.#view = this.#pointer = this.#gesture = this.picture = null;
    this.draw();
  }

  /** Return the CSS pixels for one of the frame, across and down, and where on the canvas the frame begins. */
  #placement() {
    const { width, height, aspect } = this.#video, room = this.canvas.getBoundingClientRect();
    const whole = Math.min(room.width / (width * aspect), room.height / height);
    const { scale, x, y } = this.#view ?? { scale: whole, x: width / 2, y: height / 2 };
    const across = scale * aspect;
    return { across, down: scale, left: room.width / 2 - x * across, top: room.height / 2 - y * scale, x, y, whole, room };
  }

  #at({ clientX, clientY }) {
    const { across, down, left, top, room } = this.#placement();
    return [(clientX - room.left - left) / across, (clientY - room.top - top) / down];
  }

  #within([x, y]) {
    return [clamp(x, 0, this.#video.width), clamp(y, 0, this.#video.height)];
  }

  #look(scale, centre) {
    const [x, y] = this.#within(centre);
    this.#view = scale > this.#placement().whole * 1.001 ? { scale, x, y } : null;
    this.draw();
  }

  /** Zoom by a factor (0: show all), so that a position stays where it is on the screen. */
  zoom(factor, around = this.#pointer) {
    if (!this.#video) return;
    const { down, x, y, whole } = this.#placement(), [u, v] = around ?? [x, y];
    const scale = clamp(down * factor, whole, Math.max(whole, MOST_ZOOM));
    this.#look(scale, [u + ((x - u) * down) / scale, v + ((y - v) * down) / scale]);
  }

  #down(event) {
    if (!this.picture || !event.isPrimary) return;
    this.canvas.focus({ preventScroll: true });
    this.canvas.setPointerCapture(event.pointerId);
    this.#pointer = this.#at(event);
    this.#byKeys = false;
    if (event.button === 1 || event.shiftKey) {
      this.#panning = this.#pointer;
    } else {
      const opposite = { inside: "outside", outside: "inside", box: "outside", brush: "eraser", eraser: "brush" };
      this.#start(event.button === 2 ? opposite[this.tool] : this.tool);
    }
  }

  #start(tool) {
    const [x, y] = this.#pointer, { width, height } = this.#video;
    const beside = x < 0 || y < 0 || x >= width || y >= height;
    if ((beside && tool.endsWith("side")) || !this.mayStart(tool)) return;
    this.#gesture = { tool, path: [this.#pointer], radius: this.brush / 2, colour: this.colour };
    this.draw();
  }

  #move(event) {
    if (!this.picture || !event.isPrimary) return;
    if (this.#panning) {
      const [u, v] = this.#at(event), { down, x, y } = this.#placement();
      return this.#look(down, [x + this.#panning[0] - u, y + this.#panning[1] - v]);
    }
    this.#byKeys = false;
    this.#moveTo(this.#at(event));
  }

  #moveTo(position) {
    this.#pointer = position;
    const { tool, path } = this.#gesture ?? {};
    if (tool === "box") path[1] = position;
    else if (tool === "brush" || tool === "eraser") path.push(position);
    this.draw();
  }

  #up() {
    const gesture = this.#gesture;
    this.cancel();
    if (gesture?.tool === "box") {
      const [[x0, y0], [x1, y1] = [x0, y0]] = gesture.path.map((corner) => this.#within(corner));
      const { across, down } = this.#placement(), [wide, high] = [Math.abs(x1 - x0), Math.abs(y1 - y0)];
      if (Math.min(wide, high) < 1 || Math.min(wide * across, high * down) < 3) return; // a slip of the hand
      gesture.path = [[Math.min(x0, x1), Math.min(y0, y1)], [Math.max(x0, x1), Math.max(y0, y1)]];
    }
    if (gesture) this.finished(gesture);
  }

  cancel() {
    this.#gesture = this.#panning = null;
    this.draw();
  }

  /** Move the pointer by keys, from the centre of one pixel to that of another, and keep it in view. */
  nudge(right, lower, fine) {
    if (!this.picture) return;
    const { across, down, x, y, room } = this.#placement(), [u, v] = this.#pointer ?? [x, y];
    const step = (from, way, scale, size) =>
      clamp(Math.floor(from) + way * (fine ? 1 : Math.ceil(12 / scale)), 0, size - 1) + 0.5;
    const next = [step(u, right, across, this.#video.width), step(v, lower, down, this.#video.height)];
    if (Math.abs(next[0] - x) * across > room.width / 2 || Math.abs(next[1] - y) * down > room.height / 2) this.#look(down, next);
    this.#byKeys = true;
    this.#moveTo(next);
  }

  /** Use the tool at the pointer: a click, or the start or the end of a drag. */
  press() {
    if (!this.#pointer) return this.nudge(0, 0);
    if (this.#gesture) return this.#up();
    this.#start(this.tool);
    if (this.tool.endsWith("side")) this.#up();
  }

  /** Return the frame with the chosen brightness and contrast. Safari's canvas has no filters, so a table does it. */
  #adjusted() {
    const { brightness, contrast, picture: { image } } = this, last = this.#lastAdjusted;
    if (brightness === 1 && contrast === 1) return image;
    if (last?.image === image && last.brightness === brightness && last.contrast === contrast) return last.canvas;
    const canvas = new OffscreenCanvas(image.width, image.height), pen = canvas.getContext("2d");
    pen.drawImage(image, 0, 0);
    const pixels = pen.getImageData(0, 0, image.width, image.height), { data } = pixels;
    const table = Uint8ClampedArray.from({ length: 256 }, (_, value) => (value * brightness - 128) * contrast + 128);
    for (let at = 0; at < data.length; at++) if (at % 4 < 3) data[at] = table[data[at]];
    pen.putImageData(pixels, 0, 0);
    this.#lastAdjusted = { image, brightness, contrast, canvas };
    return canvas;
  }

  draw() {
    const { pen } = sharp(this.canvas);
    if (!this.picture) return;
    const { across, down, left, top } = this.#placement(), { width, height } = this.#video;
    const toScreen = new DOMMatrix([across, 0, 0, down, left, top]), spot = ([x, y]) => [left + x * across, top + y * down];
    const placed = (shape) => {
      const path = new Path2D();
      path.addPath(shape, toScreen);
      return path;
    };
    pen.imageSmoothingEnabled = down < 4;
    pen.imageSmoothingQuality = "high";
    pen.drawImage(this.#adjusted(), left, top, width * across, height * down);
    pen.lineCap = pen.lineJoin = "round";
    for (const layer of this.overlay ? this.picture.layers : []) {
      layer.shapes ??= shapes(layer.runs ?? [], width, height);
      Object.assign(pen, { fillStyle: layer.colour, strokeStyle: layer.colour, lineWidth: 1.5, globalAlpha: this.opacity });
      pen.fill(placed(layer.shapes.area));
      pen.globalAlpha = 1;
      pen.stroke(placed(layer.shapes.outline));
    }
    const chosen = this.overlay ? this.picture.layers.filter((layer) => layer.chosen) : [];
    const stored = chosen.flatMap(({ points, boxes, colour }) => [
      ...boxes.map((box) => ({ tool: "box", path: [box.slice(0, 2), box.slice(2)], colour })),
      ...points.map(([x, y, inside]) => ({ tool: inside ? "inside" : "outside", path: [[x, y]] })),
    ]);
    for (const gesture of [...stored, ...this.waiting, ...(this.#gesture ? [this.#gesture] : [])]) {
      mark(pen, gesture.tool, gesture.path.map(spot), gesture.radius * down, gesture.colour);
    }
    if (this.#pointer) {
      const paints = this.tool === "brush" || this.tool === "eraser", [x, y] = spot(this.#pointer);
      pen.beginPath();
      if (paints) pen.arc(x, y, (this.brush / 2) * down, 0, 2 * Math.PI);
      if (this.#byKeys) cross(pen, x, y, 10, 10);
      for (const [strokeStyle, lineWidth] of [["#000", 3], ["#fff", 1]]) Object.assign(pen, { strokeStyle, lineWidth }).stroke();
    }
  }
}

function cross(pen, x, y, wide, high) {
  pen.moveTo(x - wide, y);
  pen.lineTo(x + wide, y);
  pen.moveTo(x, y - high);
  pen.lineTo(x, y + high);
}

/** Draw a click, a box or a stroke, given in CSS pixels. */
function mark(pen, tool, path, radius, colour) {
  const [x, y] = path[0], [u, v] = path.at(-1);
  pen.save();
  pen.beginPath();
  if (tool === "box") {
    pen.setLineDash([6, 5]);
    Object.assign(pen, { strokeStyle: colour, lineWidth: 1.5 }).strokeRect(x, y, u - x, v - y);
  } else if (tool.endsWith("side")) {
    pen.arc(x, y, 7, 0, 2 * Math.PI);
    Object.assign(pen, { fillStyle: tool === "inside" ? "#12805c" : "#c92a3a", strokeStyle: "#fff", lineWidth: 1.5 }).fill();
    cross(pen, x, y, 3.5, tool === "inside" ? 3.5 : 0);
    pen.stroke();
  } else {
    pen.moveTo(x, y + 0.01); // a stroke without length would not show
    for (const place of path) pen.lineTo(...place);
    Object.assign(pen, { strokeStyle: tool === "brush" ? colour : "#000", lineWidth: 2 * radius, globalAlpha: 0.5 }).stroke();
  }
  pen.restore();
}
