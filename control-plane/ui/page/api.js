// Requests to the server of `pintle ui`, and the session that authenticates them.

import { redraw, sleep, task } from "./frame.js";

/**
 * @typedef {{ status: number, message: string }} Failure Status 0 means that the server was not reached.
 * @typedef {Record<string, string | undefined>} Query
 */

const CREDENTIAL = "pintle.credential";
const MIN_POLL_INTERVAL = 250;
const MAX_PAUSE = 10_000;

export const session = {
  /** @type {{ server: string, context: string, selected: string | null } | undefined} */
  cluster: undefined,
  /** Why this browser is not signed in. @type {Failure | undefined} */
  failure: undefined,
};

class RequestError extends Error {
  /** @param {Failure} failure */
  constructor(failure) {
    super(failure.message);
    this.status = failure.status;
  }
}

/**
 * @param {unknown} error
 * @returns {Failure}
 */
export function toFailure(error) {
  return error instanceof RequestError ? error : { status: 0, message: "pintle ui is not responding." };
}

/** Leaves out empty values. @param {Query} query */
export function queryString(query) {
  const parameters = new URLSearchParams();
  for (const [key, value] of Object.entries(query)) if (value) parameters.set(key, value);
  const text = parameters.toString();
  return text && `?${text}`;
}

/**
 * @param {string} path
 * @param {AbortSignal | null} signal
 */
async function request(path, signal, bearer = localStorage.getItem(CREDENTIAL) ?? "") {
  const response = await fetch(`/api/${path}`, { signal, headers: { Authorization: `Bearer ${bearer}` } });
  if (response.ok) return response;
  const isJson = response.headers.get("Content-Type") === "application/json";
  const message = isJson ? String((await response.json()).message) : await response.text();
  const error = new RequestError({ status: response.status, message });
  if (response.status === 401 && session.cluster) Object.assign(session, { cluster: undefined, failure: error });
  throw error;
}

/**
 * Resumes the stored session, or else exchanges the token of a link for a new one.
 * @param {string | undefined} token
 */
export async function signIn(token) {
  const resume = async () => (await request("cluster", null)).json();
  try {
    session.cluster = await resume().catch(async (error) => {
      if (!token) throw error;
      const { credential } = await (await request("session", null, encodeURIComponent(token))).json();
      localStorage.setItem(CREDENTIAL, credential);
      return resume();
    });
    session.failure = undefined;
  } catch (error) {
    session.failure = toFailure(error);
  }
}

/**
 * Passes each line of a streamed response to `receive`, until it ends.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(value: any) => void} receive
 */
export async function readLines(path, signal, receive) {
  const { body } = await request(path, signal);
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk; (chunk = await reader?.read())?.value !== undefined;) {
    const lines = (chunk?.value ?? "").split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop() ?? "";
    for (const line of lines) receive(JSON.parse(line));
    if (lines.length) redraw();
  }
}

/**
 * @template T
 * @typedef {{ value?: T, failure?: Failure }} Polled After a failure, `value` is the last one that was read.
 */

/**
 * Repeats a request while the page shows its result, one at a time.
 * @param {string} path
 * @param {object} options
 * @param {number | ((value: any) => number)} options.every Milliseconds between requests.
 * @param {string} [options.version] A change of this repeats the request early.
 * @param {number} [options.atMostEvery] Limits how early.
 * @returns {Polled<any>}
 */
export function poll(path, { every, version = "", atMostEvery = MIN_POLL_INTERVAL }) {
  const state = task(path, (signal) => {
    const it = { version, result: /** @type {Polled<unknown>} */ ({}) };
    void (async () => {
      while (!signal.aborted) {
        const [asked, started] = [it.version, performance.now()];
        try {
          it.result = { value: await (await request(path, signal)).json() };
        } catch (error) {
          it.result = { value: it.result.value, failure: toFailure(error) };
        }
        redraw();
        const finished = performance.now();
        // A slow request is followed by a pause of its own length, to spare the API server.
        await sleep(Math.max(atMostEvery, Math.min(finished - started, MAX_PAUSE)));
        const due = finished + (typeof every === "number" ? every : every(it.result.value));
        while (!signal.aborted && it.version === asked && performance.now() < due) {
          await sleep(MIN_POLL_INTERVAL);
        }
      }
    })();
    return it;
  });
  return Object.assign(state, { version }).result;
}
