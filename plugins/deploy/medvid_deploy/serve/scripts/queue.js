// The one queue of the page. It sends one clip at a time, until each has its result or its reason.
const MOST_ATTEMPTS = 3;
const RETRY_MS = 1000;
const BUSY = 503;
const UNUSABLE = 422;
const INTERRUPTED = [0, 408, 502, 504, ...Object.keys(REFUSALS).map(Number)];

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

class Clip {
  state = "waiting"; // then "sending" and "predicting", and at last "done" or "failed"
  sentFraction = 0;
  result = ""; // HTML
  reason = ""; // why it has failed
  canRetry = false;
  gestures = []; // the clicks and boxes that the visitor has made
  resultGestures = []; // those that `result` shows
  isUrgent = false;
  interruptions = 0;
  request = null; // the AbortController of the latest attempt

  constructor(name, file) {
    this.name = name;
    this.file = file;
  }

  get isPending() {
    return this.state !== "done" && this.state !== "failed";
  }
}

class ClipQueue {
  clips = new Set();
  #isWorking = false;

  constructor(connection, onChange) {
    this.connection = connection;
    this.onChange = onChange;
  }

  // A clip that is of no use on the face of it gets its reason at once, without waiting for its turn.
  async add(clip, reason) {
    this.clips.add(clip);
    this.onChange(clip);
    const problem = reason ? { reason } : await this.#findProblem(clip.file);
    if (problem) this.#fail(clip, problem);
    else this.#work();
  }

  remove(clip) {
    this.clips.delete(clip);
    clip.request?.abort();
  }

  // Asks for a new result, before the clips that have none yet. An answer that is under way is no longer wanted.
  resend(clip, gestures = clip.gestures) {
    clip.request?.abort();
    this.#update(clip, { state: "waiting", reason: "", canRetry: false, gestures, isUrgent: true, interruptions: 0 });
    this.#work();
  }

  get #waiting() {
    return [...this.clips].filter((clip) => clip.state === "waiting");
  }

  async #work() {
    if (this.#isWorking) return;
    this.#isWorking = true;
    while (this.#waiting.length) {
      await this.connection.check();
      const { isLost, refusal } = this.connection;
      const waiting = this.#waiting;
      if (refusal) {
        for (const clip of waiting) this.#fail(clip, { reason: refusal, canRetry: true });
      } else if (isLost) {
        await pause(RETRY_MS);
      } else if (waiting.length) {
        await this.#attempt(waiting.find((clip) => clip.isUrgent) ?? waiting[0]);
      }
    }
    this.#isWorking = false;
  }

  async #attempt(clip) {
    clip.request = new AbortController();
    const { signal } = clip.request;
    const problem = await this.#findProblem(clip.file);
    if (signal.aborted) return;
    if (problem) return this.#fail(clip, problem);

    const showProgress = (sentFraction) => {
      if (!signal.aborted) this.#update(clip, { state: sentFraction < 1 ? "sending" : "predicting", sentFraction });
    };
    showProgress(0);
    const { status, html, error } = await this.connection.send(clip.file, clip.gestures, signal, showProgress);
    if (signal.aborted) return;
    if (html) return this.#update(clip, { state: "done", result: html, resultGestures: clip.gestures });

    const isInterrupted = INTERRUPTED.includes(status) || (!error && (status === 200 || status === 500));
    if (status !== BUSY && !isInterrupted) {
      const reason = error ?? `The clip was refused on its way to the server (HTTP ${status}).`;
      return this.#fail(clip, { reason, canRetry: status !== UNUSABLE });
    }
    if (isInterrupted && ++clip.interruptions >= MOST_ATTEMPTS) {
      const reason = `The connection broke off ${MOST_ATTEMPTS} times before this clip had its result.`;
      return this.#fail(clip, { reason, canRetry: true });
    }
    this.#update(clip, { state: "waiting" });
    await pause(RETRY_MS);
  }

  // A browser reports a file that it cannot read as a failure of the network, so this comes before each upload.
  async #findProblem(file) {
    try {
      await (file.size ? file.slice(0, 1) : file).arrayBuffer();
    } catch {
      return { reason: UNREADABLE };
    }
    if (!file.size) return { reason: "The file is empty. Copy it again from its source." };
    if (isImage(file)) return { reason: "This is an image, and the page takes clips: video, DICOM or NIfTI." };
    const { most_bytes: mostBytes, too_large: tooLarge } = this.connection.status;
    return file.size > mostBytes ? { reason: tooLarge, canRetry: true } : null;
  }

  // An earlier result stays. Gestures that cannot be tried again are taken back, so that they do not block the next.
  #fail(clip, { reason, canRetry = false }) {
    this.#update(clip, { state: "failed", reason, canRetry, gestures: canRetry ? clip.gestures : clip.resultGestures });
  }

  #update(clip, changes) {
    Object.assign(clip, changes);
    if (this.clips.has(clip)) this.onChange(clip);
  }
}
