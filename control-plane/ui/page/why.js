// The answer of `pintle why`.

/** @import { Polled } from "./api.js" */
/** @import { Health } from "./health.js" */
/** @import { Reference } from "./types.js" */
import { poll, queryString } from "./api.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { logText } from "./logs.js";
import { badge, card, failed, loading, mark, notice, objectLink } from "./widgets.js";

/**
 * @typedef {object} Cause
 * @property {string} code
 * @property {"problem" | "progressing" | "note"} severity
 * @property {string} summary
 * @property {Reference[]} chain
 * @property {number} pods
 * @property {string[]} evidence
 * @property {string[]} log
 * @property {{ text: string, command?: string }[]} next
 *
 * @typedef {object} Answer
 * @property {"healthy" | "progressing" | "problem" | "unknown"} verdict
 * @property {string} summary
 * @property {Cause[]} causes
 * @property {{ what: string, reason: string }[]} notChecked
 */

/** @type {Record<Answer["verdict"] | Cause["severity"], Health>} */
const VERDICTS = {
  healthy: { tone: "ok", text: "Healthy" },
  progressing: { tone: "busy", text: "Progressing" },
  problem: { tone: "bad", text: "Problem" },
  unknown: { tone: "idle", text: "Unknown" },
  note: { tone: "idle", text: "Note" },
};

/**
 * @param {Reference} object
 * @param {string} version Changes with the object or its pods.
 */
export function whyCard(object, version) {
  /** @type {Polled<Answer>} */
  const { value, failure } = poll(`why${queryString(object)}`, { every: 10_000, atMostEvery: 1000, version });
  if (!value) return card("Why", failure ? failed("the diagnosis", failure) : loading());
  const body = [
    failure && failed("the current diagnosis", failure),
    ...value.causes.map(cause),
    ...value.notChecked.map((it) => notice("idle", h("strong", {}, `Not checked: ${it.what}.`), " ", it.reason)),
  ];
  const verdict = [badge(VERDICTS[value.verdict]), h("span.muted", {}, value.summary)];
  return card("Why", body, h("p.verdict", { role: "status" }, verdict));
}

/** @param {Cause} it */
function cause(it) {
  const chain = it.chain.map((link) =>
    h("li", {}, objectLink(link, [h("span.muted", {}, `${link.kind} `), link.name])),
  );
  const evidence = it.evidence.map((line) => h("li", {}, line));
  const steps = it.next.map((step) => h("li", {}, step.text, step.command && h("code.command", {}, step.command)));
  const shared = it.pods > 1 && h("span.chip", {}, count(it.pods, "pod"));
  return h(
    "article.cause",
    {},
    h("h3", {}, mark(VERDICTS[it.severity].tone), h("span", {}, it.summary), shared),
    h(
      "dl",
      {},
      chain.length > 1 && [h("dt", {}, "Chain"), h("dd", { key: "chain" }, h("ol.chain", {}, chain))],
      evidence.length > 0 && [h("dt", {}, "Evidence"), h("dd", { key: "evidence" }, h("ul", {}, evidence))],
      it.log.length > 0 && [h("dt", {}, "Log"), h("dd", { key: "log" }, h("pre", {}, it.log.map(logText).join("\n")))],
      steps.length > 0 && [h("dt", {}, "Next"), h("dd", { key: "next" }, h("ul.steps", {}, steps))],
    ),
  );
}
