// The log of one container.

/** @import { Failure, Query } from "./api.js" */
/** @import { View } from "./dom.js" */
/** @import { Pod } from "./types.js" */
import { queryString, readLines, toFailure } from "./api.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { redraw, sleep, task } from "./frame.js";
import { TONES, containerHealth, healthOf } from "./health.js";
import { route, update } from "./route.js";
import { empty, failed, filter, filterInput, loading, select } from "./widgets.js";

/**
 * @typedef {object} Log
 * @property {{ text: string, view: View }[]} lines
 * @property {"opening" | "open" | "ended"} state
 * @property {Failure} [failure]
 */

const MAX_LINES = 2000;
const MAX_POD_CHOICES = 200;
const RETRY_INTERVAL = 3000;
/** A log without lines sends nothing that would end the wait. */
const OPENING_TIMEOUT = 1000;
// eslint-disable-next-line no-control-regex -- a terminal's colour codes, and the CR of CRLF
const DECORATION = /\x1b\[[\d;]*m|\r$/g;

let lineNumber = 0;
/** Whether the user has left the log scrolled to its end. */
let isAtEnd = true;

/** @param {string} line */
export function logText(line) {
  return line.replace(DECORATION, "");
}

/** Call after each frame. */
export function keepLogAtEnd() {
  const box = document.getElementById("log");
  if (!box) isAtEnd = true;
  else if (isAtEnd) box.scrollTop = box.scrollHeight;
}

/** @param {Pod[]} pods */
export function logsTab(pods) {
  const { query } = route();
  // The restarts decide between equal verdicts, and before those have arrived.
  const hasRestarted = (/** @type {Pod} */ it) => it.status?.containerStatuses?.some((one) => one.restartCount);
  const urgency = (/** @type {Pod} */ it) => 2 * TONES.indexOf(healthOf(it).tone) - (hasRestarted(it) ? 1 : 0);
  // The default is chosen once, so that it does not change while it is read.
  const choice = task(`log of ${route().path}`, () => ({ name: "" }));
  const named = (/** @type {string | undefined} */ name) => pods.find((it) => it.metadata.name === name);
  const pod = named(query.pod) ?? named(choice.name) ?? pods.toSorted((a, b) => urgency(a) - urgency(b))[0];
  if (!pod) return h("div.card", {}, empty("No pods", "There is no container to read a log from."));
  choice.name = pod.metadata.name;

  const { containers, initContainers = [], ephemeralContainers = [] } = pod.spec;
  const names = [...containers, ...initContainers, ...ephemeralContainers].map((it) => it.name);
  // An init container that has failed keeps the others from starting.
  const blocking = pod.status?.initContainerStatuses?.find((it) =>
    it.restartCount ? !it.ready : containerHealth(it).tone === "bad",
  );
  const container = names.find((it) => it === query.container) ?? blocking?.name ?? names[0] ?? "";
  const [previous, follow] = [query.previous === "true", query.follow !== "false"];
  const source = { namespace: pod.metadata.namespace, pod: choice.name, container };
  const log = read(
    { ...source, previous: String(previous), follow: String(follow && !previous) },
    runOf(pod, container),
  );

  const podNames = [...new Set([choice.name, ...pods.slice(0, MAX_POD_CHOICES).map((it) => it.metadata.name)])].sort();
  const toolbar = h(
    "div.toolbar",
    {},
    route().object?.kind !== "Pod" && select("Pod", choice.name, podNames, (name) => update({ pod: name })),
    select("Container", container, names, (name) => update({ container: name })),
    checkbox("Follow", follow && !previous, (on) => update({ follow: on ? undefined : "false", previous: undefined })),
    checkbox("Previous", previous, (on) => update({ previous: on ? "true" : undefined })),
    filterInput("Filter lines"),
  );
  const unscheduled = !pod.spec.nodeName && empty("Not started", "The pod has not been assigned to a node.");
  return [toolbar, h("div.card", {}, unscheduled || logBox(log, follow && !previous))];
}

/**
 * Its `id` changes when the container starts or ends, so that its log is opened again.
 * @param {Pod} pod
 * @param {string} container
 */
function runOf(pod, container) {
  const { containerStatuses = [], initContainerStatuses = [], ephemeralContainerStatuses = [] } = pod.status ?? {};
  const all = [...containerStatuses, ...initContainerStatuses, ...ephemeralContainerStatuses];
  const it = all.find(({ name }) => name === container);
  const isRunning = Boolean(it?.state?.running);
  return { id: `${pod.metadata.uid} ${it?.restartCount} ${isRunning} ${Boolean(it?.state?.waiting)}`, isRunning };
}

/**
 * The followed log of a running container also ends without an error, as when its node's agent restarts.
 * @param {Failure | undefined} failure
 * @param {boolean} expectsMore
 */
export function shouldReopen(failure, expectsMore) {
  return failure ? failure.status === 0 || failure.status >= 429 : expectsMore;
}

/**
 * @param {Query} query
 * @param {{ id: string, isRunning: boolean }} run
 */
function read(query, run) {
  const [path, isFollowed] = [`logs${queryString(query)}`, query.follow === "true"];
  return task(`${path} ${isFollowed ? run.id : ""}`, (signal) => {
    /** @type {Log} */
    const log = { lines: [], state: "opening" };
    void (async () => {
      void sleep(OPENING_TIMEOUT).then(() => log.state === "opening" && (log.state = "open"));
      do {
        await attempt(path, signal, log);
        redraw();
        await sleep(RETRY_INTERVAL);
      } while (!signal.aborted && shouldReopen(log.failure, isFollowed && run.isRunning));
    })();
    return log;
  });
}

/**
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {Log} log
 */
async function attempt(path, signal, log) {
  /** Each attempt starts with the log's tail, which replaces what was read before. @type {Log["lines"]} */
  let lines = [];
  /** @type {Failure | undefined} */
  let failure;
  try {
    await readLines(path, signal, (/** @type {{ lines: string[], error: Failure | null }} */ batch) => {
      lines = [...lines, ...batch.lines.map(parseLine)].slice(-MAX_LINES);
      failure = batch.error ?? undefined;
      Object.assign(log, { lines, failure, state: "open" });
    });
  } catch (error) {
    failure = toFailure(error);
  }
  Object.assign(log, { failure, state: "ended" });
}

/** @param {string} line */
function parseLine(line) {
  const [, timestamp = "", rest = line] = /^(\d{4}-\S+) (.*)$/s.exec(line) ?? [];
  const text = logText(rest);
  const time = new Date(timestamp).toTimeString().slice(0, 8);
  const stamp = h("time", { datetime: timestamp, title: timestamp }, timestamp && time);
  return { text, view: h("div", { key: (lineNumber += 1) }, stamp, h("span", {}, text)) };
}

/**
 * @param {Log} log
 * @param {boolean} isFollowed
 */
function logBox({ lines, state, failure }, isFollowed) {
  const problem = failure && failed("the log", failure);
  if (!lines.length) {
    return problem ?? (state === "opening" ? loading() : empty("No output", "The container has written nothing."));
  }
  const matches = filter();
  const shown = lines.filter((line) => matches(() => line.text)).map((line) => line.view);
  const onscroll = (/** @type {{ target: Element }} */ { target }) => {
    isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 8;
  };
  const props = { id: "log", role: "log", "aria-label": "Log", "aria-live": "off", tabindex: 0, onscroll };
  const total = `${shown.length < lines.length ? `${shown.length} of ` : ""}${count(lines.length, "line")}`;
  const ending = shouldReopen(failure, false) ? "reconnecting" : "end of the log";
  const footer = `${total} · ${isFollowed && state === "open" ? "following" : ending}`;
  return [problem, h("div", props, shown), h("div.pager", {}, h("span", {}, footer))];
}

/**
 * @param {string} label
 * @param {boolean} checked
 * @param {(checked: boolean) => void} set
 */
function checkbox(label, checked, set) {
  const onchange = (/** @type {{ target: HTMLInputElement }} */ { target }) => set(target.checked);
  return h("label.field", { key: label }, h("input", { type: "checkbox", checked, onchange }), label);
}
