// The journey of a workload as a waterfall: its steps, the nodes' phases and its slowest pods on one time axis.

/** @import { Polled } from "./api.js" */
/** @import { Children, View } from "./dom.js" */
/** @import { Tone } from "./health.js" */
/** @import { Reference } from "./types.js" */
import { poll, queryString } from "./api.js";
import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { badge, card, failed, loading, mark, notice, objectLink } from "./widgets.js";

/**
 * As `pintle journey -o json` prints it. Times count milliseconds from the write that started the rollout.
 * @typedef {{
 *   name: string, state: "done" | "waiting" | "pending" | "failed" | "skipped" | "unknown", owner: string,
 *   cause: string, done?: number, total?: number, firstMs?: number, lastMs?: number, unknown?: string,
 * }} Step
 * @typedef {{
 *   name: string, count: number, unfinished: number, failures: number, cached: number, startMs?: number,
 *   endMs?: number, medianMs?: number, error?: string,
 * }} Phase
 * @typedef {{
 *   name: string, node?: string, waitingFor?: string, times: Record<string, number>,
 *   phases: { name: string, startMs: number, endMs?: number }[],
 * }} PodJourney
 * @typedef {{
 *   state: "inProgress" | "complete" | "failed", elapsedMs?: number, steps: Step[], phases: Phase[],
 *   pods: PodJourney[], next?: { step: string, owner: string, cause: string }, notes: string[],
 * }} Journey
 *
 * @typedef {{ from: number, to: number | undefined, class: string, title?: string }} Span It is open without `to`.
 * @typedef {object} Row
 * @property {string} key
 * @property {string} class
 * @property {Children} label
 * @property {Span[]} spans
 * @property {string} time
 * @property {Children} detail
 * @property {string} [pods]
 */

/** @type {Record<Step["state"], Tone>} */
const STEP_TONES = { done: "ok", waiting: "busy", failed: "bad", pending: "idle", skipped: "idle", unknown: "idle" };
const MAX_PODS = 8;
const MAX_TICKS = 7;

/**
 * @param {Reference} object
 * @param {string} version Changes with the object or its pods.
 */
export function journeyCard(object, version) {
  // The nodes' phases and maps change without a change of any object.
  const every = (/** @type {Journey | undefined} */ it) =>
    it?.state === "inProgress" && (it.elapsedMs ?? Infinity) < 60_000 ? 500 : 5000;
  /** @type {Polled<Journey>} */
  const { value, failure } = poll(`journey${queryString(object)}`, { every, version });
  if (!value) return card("Journey", failure ? failed("the journey", failure) : loading());
  const unknown = new Set(value.steps.flatMap((step) => step.unknown ?? []));
  const body = [
    failure && failed("the current journey", failure),
    ...[...unknown].map((reason) => notice("idle", h("strong", {}, "Partly unknown: "), reason)),
    waterfall(value, object.namespace),
    ...value.notes.map((note) => notice("idle", note)),
  ];
  return card("Journey", body, h("p.verdict", { role: "status" }, headline(value)));
}

/** @param {string} name */
function titleOf(name) {
  return name.charAt(0).toUpperCase() + name.slice(1);
}

/** @param {Journey} journey */
function headline({ state, elapsedMs, steps, next }) {
  const say = (/** @type {Tone} */ tone, /** @type {string} */ text, /** @type {string | undefined} */ more) => [
    badge({ tone, text }),
    h("span.muted", {}, more),
  ];
  if (state === "failed") return say("bad", "Failed", next && `at ${titleOf(next.step)}: ${next.cause}`);
  if (state === "inProgress") return say("busy", "In progress", next && `Next: ${titleOf(next.step)} (${next.owner})`);
  const last = titleOf(steps.findLast((step) => step.state === "done")?.name ?? "");
  return say("ok", "Complete", elapsedMs === undefined ? last : `${last} after ${duration(elapsedMs)}`);
}

/**
 * @param {Journey} journey
 * @param {string | undefined} namespace
 */
function waterfall(journey, namespace) {
  const steps = journey.steps.flatMap((step, index) => {
    if (step.state === "skipped" && (step.name === "replicaSet" || step.name === "pods")) return [];
    // A phase is listed above the step that it leads to.
    const phases = journey.phases.filter((it) => step.name === (it.name === "readiness" ? "ready" : "running"));
    return [...phases.map((phase) => phaseRow(journey, phase)), stepRow(journey, step, index)];
  });
  const listed = journey.pods.length > 1 ? journey.pods.slice(0, MAX_PODS) : [];
  listed.sort((a, b) => (a.times.pods ?? 0) - (b.times.pods ?? 0));
  const pods = listed.map((pod) => podRow(journey, pod, namespace));
  const times = [...steps, ...pods].flatMap((row) => row.spans.flatMap((span) => span.to ?? span.from));
  const now = Math.max(journey.elapsedMs ?? 0, ...times);
  const axis = axisFor(now, journey.state === "inProgress");
  const percent = (/** @type {number} */ ms) => `${((Math.max(ms, 0) / axis.end) * 100).toFixed(3)}%`;

  const draw = (/** @type {Row} */ row) => {
    // Open spans all end now, and their hatchings would add up to a solid bar.
    const [longestOpen] = row.spans.filter((it) => it.to === undefined).sort((a, b) => a.from - b.from);
    const spans = row.spans.filter((it) => it.to !== undefined || it === longestOpen);
    const bars = spans.map(({ from, to, class: classes, title }) => {
      const style = { left: percent(from), width: percent((to ?? now) - from) };
      return h("span.bar", { class: to === undefined ? `${classes} open` : classes, style, title });
    });
    return h(
      "tr",
      { key: row.key, class: row.class, "data-row": "" },
      h("th", { scope: "row" }, row.label),
      h("td.number.muted.optional", {}, row.pods),
      h("td.track", {}, h("div", { "aria-hidden": true }, bars)),
      h("td.number", {}, row.time),
      h("td.optional", {}, row.detail),
    );
  };
  const isInSeconds = axis.step >= 1000 && axis.step < 60_000;
  const tick = (/** @type {number} */ ms) => (!ms ? "0" : isInSeconds ? `${ms / 1000} s` : duration(ms));
  const ticks = now ? axis.ticks.map((ms) => h("span", { style: { left: percent(ms) } }, tick(ms))) : [];
  const digits = Math.max(...steps.map((row) => row.pods?.length ?? 0));
  const head = h(
    "tr",
    {},
    h("th.label", { scope: "col" }, "Step"),
    h("th.number.optional", { scope: "col", style: { width: `${digits + 5}ch` } }, "Pods"),
    h("th.track", { scope: "col", "aria-label": "Timeline" }, h("div.axis", { "aria-hidden": true }, ticks)),
    h("th.time.number", { scope: "col" }, "Done at"),
    h("th.detail.optional", { scope: "col" }, "Owner and cause"),
  );
  const total = journey.steps.find((step) => step.name === "pods")?.done ?? 0;
  const caption = total > pods.length ? `The slowest ${pods.length} of ${count(total, "pod")}` : "By pod";
  const podsHead = h("tr.group", {}, h("th", { scope: "rowgroup", title: caption }, caption));
  return h(
    "table.waterfall",
    { "aria-label": "Waterfall", style: { "--tick": percent(axis.step) } },
    h("thead", {}, head),
    h("tbody", {}, steps.map(draw)),
    pods.length > 0 && h("tbody", {}, podsHead, pods.map(draw)),
  );
}

/**
 * Round ticks that cover the time up to `last`.
 * @param {number} last
 * @param {boolean} isGrowing Leaves room, so that the scale changes only now and then.
 */
function axisFor(last, isGrowing) {
  const unit = last >= 7_200_000 ? 3_600_000 : last >= 600_000 ? 60_000 : 1;
  const rough = Math.max(last, 1) / unit / MAX_TICKS;
  const magnitude = 10 ** Math.floor(Math.log10(rough));
  const step = unit * magnitude * ([1, 2, 5].find((factor) => factor * magnitude >= rough) ?? 10);
  const length = Math.max(Math.ceil(last / step), 1);
  return {
    step,
    end: isGrowing || !last ? length * step : last,
    ticks: Array.from({ length }, (_, index) => index * step),
  };
}

/**
 * The time that a pod spent before each step, from the step before it.
 * @param {Journey} journey
 * @param {PodJourney} pod
 */
function podSpans(journey, pod) {
  /** @type {(Span & { step: string })[]} */
  const spans = [];
  /** @type {number | undefined} */
  let from;
  for (const { name } of journey.steps) {
    const to = pod.times[name];
    if (to !== undefined) {
      const title = `${pod.name}: ${titleOf(name)} at ${duration(to)}`;
      spans.push({ step: name, from: Math.min(from ?? to, to), to, class: name, title });
      from = to;
    } else if (name === pod.waitingFor && from !== undefined) {
      spans.push({ step: name, from, to, class: name, title: `${pod.name}: waiting for ${titleOf(name)}` });
    }
  }
  return spans;
}

/**
 * @param {Journey} journey
 * @param {Step} step
 * @param {number} index
 * @returns {Row}
 */
function stepRow(journey, step, index) {
  const { name, state, firstMs, lastMs } = step;
  const previous = journey.steps.slice(0, index).findLast((it) => it.firstMs !== undefined)?.firstMs;
  /** @type {Span[]} */
  const spans = journey.pods.flatMap((pod) => podSpans(journey, pod)).filter((span) => span.step === name);
  const isWaiting = state === "waiting" || state === "failed";
  if (firstMs !== undefined) {
    // Behind the listed pods, the range of all of them.
    spans.unshift({ from: firstMs, to: lastMs ?? firstMs, class: `${name} range` });
    spans.push({ from: Math.min(previous ?? firstMs, firstMs), to: firstMs, class: name });
  } else if (isWaiting && previous !== undefined && !spans.length) {
    spans.push({ from: previous, to: undefined, class: name });
  }
  const reached = lastMs === undefined ? "unknown" : duration(lastMs);
  return {
    key: name,
    class: state,
    label: [mark(STEP_TONES[state]), titleOf(name)],
    pods: step.done === undefined ? "" : `${state === "unknown" ? "?" : step.done}/${step.total ?? "?"}`,
    spans,
    time: state === "done" ? reached : state,
    detail: describe(state === "skipped" ? "" : step.owner, step.cause),
  };
}

/**
 * @param {Journey} journey
 * @param {Phase} phase
 * @returns {Row}
 */
function phaseRow(journey, phase) {
  const runs = journey.pods.flatMap((pod) => pod.phases).filter((it) => it.name === phase.name);
  const colour = phase.name === "readiness" ? "ready" : "running";
  const details = [
    phase.medianMs !== undefined && `${phase.count > 1 ? "median" : "took"} ${duration(phase.medianMs)}`,
    phase.cached > 0 && (phase.cached === phase.count ? "cached" : `${phase.cached} of ${phase.count} cached`),
    phase.failures > 0 && count(phase.failures, "failure"),
    phase.error,
  ];
  return {
    key: `phase ${phase.name}`,
    class: phase.unfinished ? "phase waiting" : "phase",
    label: phase.name,
    spans: runs.map((it) => ({ from: it.startMs, to: it.endMs, class: colour })),
    time: phase.unfinished ? "waiting" : phase.endMs === undefined ? "unknown" : duration(phase.endMs),
    detail: describe("", details.filter(Boolean).join(" · ")),
  };
}

/**
 * @param {Journey} journey
 * @param {PodJourney} pod
 * @param {string | undefined} namespace
 * @returns {Row}
 */
function podRow(journey, pod, namespace) {
  const times = Object.values(pod.times);
  const reached = times.length ? duration(Math.max(...times)) : "unknown";
  const node = pod.node && objectLink({ kind: "Node", name: pod.node }, `on ${pod.node}`);
  return {
    key: pod.name,
    class: pod.waitingFor ? "pod waiting" : "pod",
    label: objectLink({ kind: "Pod", namespace, name: pod.name }),
    spans: podSpans(journey, pod),
    time: pod.waitingFor ? "waiting" : reached,
    detail: h("span.muted", {}, node, pod.waitingFor && `${node ? " · " : ""}next: ${titleOf(pod.waitingFor)}`),
  };
}

/**
 * @param {string} owner
 * @param {string} cause
 * @returns {View}
 */
function describe(owner, cause) {
  return h("span", {}, owner, h("span.muted", {}, owner && cause && " · ", cause));
}
