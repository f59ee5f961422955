// Schedules drawing, and ties background work to what is on the screen.

/** Keeps a stream of changes from taking all of the browser's time. */
const BACKGROUND_INTERVAL = 100;

let draw = () => {};
let isScheduled = false;
/** @type {Map<string, { state: unknown, stop: AbortController, isUsed: boolean }>} */
const tasks = new Map();

/** @param {() => void} drawPage */
export function mount(drawPage) {
  draw = drawPage;
  document.addEventListener("visibilitychange", drawNow);
  // Ages advance by themselves.
  setInterval(redraw, 1000);
  drawNow();
}

/** For changes that the user did not cause. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    drawNow();
  }, BACKGROUND_INTERVAL);
}

/** A hidden tab draws nothing, so its tasks end and give their connections back. */
export function drawNow() {
  for (const it of tasks.values()) it.isUsed = false;
  if (!document.hidden) draw();
  for (const [key, it] of tasks) {
    if (it.isUsed) continue;
    it.stop.abort();
    tasks.delete(key);
  }
}

/**
 * Starts a task when a frame first asks for it, and aborts it after the first frame that does not.
 * @template T
 * @param {string} key
 * @param {(signal: AbortSignal) => T} start Returns the task's state.
 * @returns {T}
 */
export function task(key, start) {
  let it = tasks.get(key);
  if (!it) {
    const stop = new AbortController();
    it = { state: start(stop.signal), stop, isUsed: true };
    tasks.set(key, it);
  }
  it.isUsed = true;
  return /** @type {T} */ (it.state);
}

/** @param {number} milliseconds */
export function sleep(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}
