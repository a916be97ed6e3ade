// The requests to the server, and what is known about it. The server remembers nothing of a page, so any request can
// be repeated, also after a restart.
const HEARTBEAT_MS = 2000;
const STATUS_TIMEOUT_MS = 30000;
const NEW_ADDRESS = "The server was started again at a new address. Open that one, and drop your clips there.";
const REFUSALS = {
  401: "The server has a new password. Try again, and enter it.",
  403: NEW_ADDRESS,
  404: NEW_ADDRESS,
  409: "The server now has another model than this page describes. Reload the page, and drop your clips again.",
};

class Connection {
  isLost = false;
  refusal = ""; // why the server, which can be reached, takes no clip from this page
  #root = location.origin + location.pathname.replace(/\/?$/, "/");
  #runningCheck = null;

  // `status` is what the route page/status answered when the page was made.
  constructor(status, onChange) {
    this.status = status;
    this.onChange = onChange;
    setInterval(() => {
      // With a wrong password, each check would make the browser ask for it.
      if (this.refusal !== REFUSALS[401]) this.check();
    }, HEARTBEAT_MS);
  }

  findEnding(name) {
    return this.status.endings.find((ending) => name.toLowerCase().endsWith(ending)) ?? "";
  }

  // Brings `isLost`, `refusal` and `status` up to date.
  check() {
    this.#runningCheck ??= this.#askForStatus().finally(() => {
      this.#runningCheck = null;
      this.onChange();
    });
    return this.#runningCheck;
  }

  async #askForStatus() {
    try {
      const response = await fetch(this.#locate("status"), { signal: AbortSignal.timeout(STATUS_TIMEOUT_MS) });
      if (response.ok) this.status = await response.json();
      this.refusal = REFUSALS[response.status] ?? "";
      this.isLost = !response.ok && !this.refusal;
    } catch {
      this.refusal = "";
      this.isLost = true;
    }
  }

  // Resolves to `{status, html, error}`. The status is 0 if the connection has failed, or `signal` has aborted it.
  // It is no `fetch`, which does not report the progress of an upload.
  send(file, gestures, signal, onProgress) {
    const form = new FormData();
    form.append("clip", file, `clip${this.findEnding(file.name)}`); // its own name may be a patient's
    form.append("prompts", JSON.stringify(gestures));
    const request = new XMLHttpRequest();
    request.open("POST", this.#locate("result"));
    request.responseType = "json";
    request.upload.onprogress = (event) => onProgress(event.loaded / event.total);
    signal.addEventListener("abort", () => request.abort());
    return new Promise((resolve) => {
      request.onloadend = () => resolve({ ...request.response, status: request.status });
      request.send(form);
    });
  }

  #locate(route) {
    return `${this.#root}page/${route}?model=${this.status.model}`;
  }
}
