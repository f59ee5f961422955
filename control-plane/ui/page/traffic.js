// Sums the nodes' flows pages into flows and drops between workloads and Services.

/** @import { Failure, Polled } from "./api.js" */
/** @import { Reference, Resource } from "./types.js" */
import { poll, queryString } from "./api.js";
import { ancestors, podsByAddress, referenceTo } from "./relations.js";

/**
 * @typedef {{ kind: string, namespace?: string, name?: string, address?: string, workload?: Reference }} End
 * @typedef {{ source: End, destination: End, port: number, protocol: string, lastUs: number }} Entry
 * @typedef {Entry & { backend?: End, connections: number }} FlowEntry
 * @typedef {Entry & {
 *   reason: string, message: string, service?: Omit<Reference, "kind">, policies?: string[], sampled?: boolean,
 *   count: number,
 * }} DropEntry
 * @typedef {{ nowUs: number, lost: number, truncated: boolean, flows?: FlowEntry[], drops?: DropEntry[] }} NodePage
 * @typedef {{ nodes: { name: string, page?: NodePage, error?: Failure }[], skipped: number }} Pages
 *
 * @typedef {object} Flow Connections or drops from one client to one port.
 * @property {string} key
 * @property {Reference} source
 * @property {Reference} destination
 * @property {string} port
 * @property {number} count
 * @property {number} idle Milliseconds since the last one.
 * @property {string} reason Empty for connections.
 */

const INTERVAL = 2000;

/** @param {Reference} it */
export function idOf(it) {
  return `${it.namespace ?? ""} ${it.name} ${it.kind}`;
}

/** A pod's outermost controller, or the pod itself. @param {Resource} pod */
export function workloadOf(pod) {
  return referenceTo(ancestors(pod)[0] ?? pod);
}

/**
 * @param {End} end
 * @returns {Reference}
 */
function resolve({ kind, namespace, name, address, workload }) {
  if (kind === "Pod") {
    const pod = podsByAddress().get(address ?? "");
    // The address may have passed to another pod.
    if (pod && (!name || name === pod.metadata.name)) return workloadOf(pod);
    if (workload) return { ...workload, namespace };
  }
  if (name) return { kind, namespace, name };
  return address ? { kind: "Address", name: address } : { kind: "External", name: "external clients" };
}

/**
 * Reads the flows while the page shows them. The nodes count only while they are asked.
 * @param {string | undefined} namespace
 */
export function traffic(namespace) {
  /** @type {Polled<Pages>} */
  const { value, failure } = poll(`flows${queryString({ namespace })}`, { every: INTERVAL, atMostEvery: INTERVAL });
  const nodes = value?.nodes ?? [];
  const unread = nodes.filter((it) => it.error);
  return { ...sumFlows(nodes.flatMap((it) => it.page ?? [])), failure, unread, skipped: value?.skipped ?? 0 };
}

/** @param {NodePage[]} pages */
export function sumFlows(pages) {
  /** @type {Map<string, Flow>} */
  const flows = new Map();
  /** Connections by the IDs of Service and backend. @type {Map<string, number>} */
  const served = new Map();
  let isPartial = false;
  for (const page of pages) {
    /** @type {(entry: Entry, destination: Reference, count: number, reason: string) => void} */
    const add = (entry, destination, count, reason) => {
      const [source, port] = [resolve(entry.source), `${entry.port}/${entry.protocol}`];
      const key = [idOf(source), idOf(destination), port, reason].join("\n");
      const sum = flows.get(key) ?? { key, source, destination, port, reason, count: 0, idle: Infinity };
      const idle = Math.min(sum.idle, (page.nowUs - entry.lastUs) / 1000);
      flows.set(key, { ...sum, count: sum.count + count, idle });
    };
    for (const it of page.flows ?? []) {
      const service = resolve(it.destination);
      add(it, service, it.connections, "");
      const key = it.backend && `${idOf(service)}\n${idOf(resolve(it.backend))}`;
      if (key) served.set(key, (served.get(key) ?? 0) + it.connections);
    }
    for (const it of page.drops ?? []) {
      const destination = it.service ? { kind: "Service", ...it.service } : resolve(it.destination);
      const policies = it.policies?.join(", ");
      const denial = policies && `${it.reason.replace("policy-", "")} is not allowed by NetworkPolicy ${policies}`;
      add(it, destination, it.count, denial || it.message);
      isPartial ||= Boolean(it.sampled);
    }
    isPartial ||= page.lost > 0 || page.truncated;
  }
  return { flows: [...flows.values()].sort((a, b) => b.count - a.count), served, isPartial, isKnown: pages.length > 0 };
}
