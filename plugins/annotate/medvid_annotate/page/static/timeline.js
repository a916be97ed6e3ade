// The strip under the frame: where each frame's mask comes from, and a handle to scrub with.

import { sharp } from "./stage.js";

// The letter of an origin → its colour and its share of the height. Later ones are drawn over earlier ones.
const BARS = { m: ["--model", 0.35], "?": ["--doubtful", 0.6], p: ["--prompted", 0.85], d: ["--drawn", 0.85] };

export class Timeline {
  #origins = "";
  #frame = 0;
  #listed = [];

  /** `chosen(frame)` is called while the person scrubs. */
  constructor(canvas, chosen) {
    this.canvas = canvas;
    const scrub = ({ clientX }) => {
      const { left, width } = canvas.getBoundingClientRect();
      chosen(Math.floor(((clientX - left) / width) * this.#origins.length));
    };
    canvas.onpointerdown = (event) => (canvas.setPointerCapture(event.pointerId), scrub(event));
    canvas.onpointermove = (event) => canvas.hasPointerCapture(event.pointerId) && scrub(event);
    new ResizeObserver(() => this.draw()).observe(canvas);
  }

  /** Show one letter for each frame, the current frame, and a dot over those on the review list. */
  draw(origins = this.#origins, frame = this.#frame, listed = this.#listed) {
    [this.#origins, this.#frame, this.#listed] = [origins, frame, listed];
    this.canvas.ariaValueNow = frame;
    this.canvas.ariaValueMax = Math.max(0, origins.length - 1);
    const { pen, width, height } = sharp(this.canvas), step = width / origins.length, gap = step > 5 ? 1 : 0;
    for (const [letter, [colour, share]] of Object.entries(BARS)) {
      pen.fillStyle = getComputedStyle(this.canvas).getPropertyValue(colour);
      for (let at = origins.indexOf(letter); at >= 0; at = origins.indexOf(letter, at + 1)) {
        pen.fillRect(at * step, height * (1 - share), Math.max(step - gap, 2), height * share);
      }
    }
    pen.fillStyle = getComputedStyle(this.canvas).getPropertyValue("--doubtful");
    for (const at of listed) pen.beginPath(), pen.arc((at + 0.5) * step, height * 0.2, 4, 0, 2 * Math.PI), pen.fill();
    const x = (frame + 0.5) * step;
    pen.fillStyle = "#000";
    pen.fillRect(x - 2, 0, 4, height);
    pen.fillStyle = "#fff";
    pen.fillRect(x - 1, 0, 2, height);
    pen.fill(new Path2D(`M${x - 6} 0h12l-6 7z`));
  }
}
