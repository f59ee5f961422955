// The one-word state of an object, for lists. The detail view has the full answer of `why`.

/** @import { ClusterNode, Condition, ContainerStatus, Pod, Resource, Service, Workload } from "./types.js" */
import { endpointsOf, family, podsOf } from "./relations.js";
import { collection } from "./store.js";

/**
 * @typedef {"bad" | "busy" | "ok" | "idle"} Tone
 * @typedef {{ tone: Tone, text: string }} Health
 */

/** The most urgent first. @type {Tone[]} */
export const TONES = ["bad", "busy", "ok", "idle"];
const STARTING = new Set([undefined, "ContainerCreating", "PodInitializing"]);

/** @type {(tone: Tone, text: string) => Health} */
const health = (tone, text) => ({ tone, text });

/**
 * @param {{ status?: { conditions?: Condition[] } }} object
 * @param {string} type
 */
function condition(object, type) {
  return object.status?.conditions?.find((it) => it.type === type);
}

/**
 * @param {Resource} object
 * @returns {Health}
 */
export function healthOf(object) {
  if (object.metadata.deletionTimestamp) return health("idle", "Terminating");
  switch (object.kind) {
    case "Pod":
      return podHealth(/** @type {Pod} */ (object));
    case "Node":
      return nodeHealth(object);
    case "Service":
      return serviceHealth(/** @type {Service} */ (object));
    default:
      return workloadHealth(/** @type {Workload} */ (object));
  }
}

/** @param {ContainerStatus | undefined} container */
export function containerHealth(container) {
  const { running, waiting, terminated } = container?.state ?? {};
  if (terminated) return health(terminated.exitCode ? "bad" : "idle", terminated.reason ?? "Terminated");
  if (running) return container?.ready ? health("ok", "Running") : health("busy", "Not ready");
  return health(STARTING.has(waiting?.reason) ? "busy" : "bad", waiting?.reason ?? "Waiting");
}

/** @param {Pod} pod */
function podHealth(pod) {
  const { phase, reason, initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  if (phase === "Succeeded") return health("idle", "Completed");
  if (reason) return health("bad", reason);
  const containers = [...initContainerStatuses, ...containerStatuses].map(containerHealth);
  const failing = containers.find((it) => it.tone === "bad");
  if (failing) return failing;
  if (phase === "Failed") return health("bad", "Failed");
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.reason === "Unschedulable") return health("bad", "Unschedulable");
  if (!pod.spec.nodeName) return health("busy", scheduled?.reason ?? "Pending");
  if (phase !== "Running") return health("busy", "Starting");
  return condition(pod, "Ready")?.status === "True" ? health("ok", "Running") : health("busy", "Not ready");
}

/** @param {ClusterNode} node */
function nodeHealth(node) {
  if (condition(node, "Ready")?.status !== "True") return health("bad", "NotReady");
  const pressure = node.status?.conditions?.find((it) => it.type.endsWith("Pressure") && it.status === "True");
  if (pressure) return health("bad", pressure.type);
  return node.spec?.unschedulable ? health("idle", "Cordoned") : health("ok", "Ready");
}

/** @param {Service} service */
function serviceHealth(service) {
  if (service.spec.type === "ExternalName") return health("idle", "ExternalName");
  if (!collection("EndpointSlice").isLoaded) return health("idle", "Endpoints unknown");
  const endpoints = endpointsOf(service);
  const ready = endpoints.filter((it) => it.conditions?.ready !== false).length;
  if (!endpoints.length) return health("bad", "No endpoints");
  return health(ready === endpoints.length ? "ok" : ready ? "busy" : "bad", `${ready} of ${endpoints.length} ready`);
}

/** For a Job, completions. A CronJob has none. @param {Workload} workload */
export function replicas({ kind, spec, status: it = {} }) {
  if (kind === "CronJob") return undefined;
  if (kind === "Job") return { ready: it.succeeded ?? 0, desired: spec.completions ?? 1 };
  if (kind === "DaemonSet") return { ready: it.numberReady ?? 0, desired: it.desiredNumberScheduled ?? 0 };
  return { ready: it.readyReplicas ?? 0, desired: spec.replicas ?? 1 };
}

/** Whether the newest of its finished Jobs has failed. @param {Workload} cronJob */
function hasLastJobFailed(cronJob) {
  const jobs = /** @type {Workload[]} */ (family(cronJob).filter((it) => it.kind === "Job"));
  const is = (/** @type {Workload} */ job, /** @type {string} */ type) => condition(job, type)?.status === "True";
  const [last] = jobs
    .filter((job) => is(job, "Complete") || is(job, "Failed"))
    .sort((a, b) => Date.parse(b.metadata.creationTimestamp) - Date.parse(a.metadata.creationTimestamp));
  return last !== undefined && is(last, "Failed");
}

/**
 * Whether its controller still has pods of an earlier template to replace.
 * @param {Workload} workload
 * @param {number} desired
 */
function isRollingOut({ kind, spec: { updateStrategy }, status: it = {} }, desired) {
  if (kind === "Deployment") return (it.updatedReplicas ?? 0) < (it.replicas ?? 0);
  if (updateStrategy?.type !== "RollingUpdate") return false;
  const updated = it.updatedReplicas ?? it.updatedNumberScheduled ?? 0;
  return updated < desired - (updateStrategy.rollingUpdate?.partition ?? 0);
}

/** @param {Workload} workload */
function workloadHealth(workload) {
  const { kind, spec, status: it = {} } = workload;
  if (spec.suspend) return health("idle", "Suspended");
  if (condition(workload, "Complete")?.status === "True") return health("idle", "Completed");
  const failure = condition(workload, kind === "Job" ? "Failed" : "ReplicaFailure");
  if (failure?.status === "True") return health("bad", failure.reason ?? "Failed");
  // A pod that has failed for good was replaced, or will be.
  const pods = podsOf(workload).filter((pod) => pod.status?.phase !== "Failed");
  const failing = pods.map(healthOf).find((pod) => pod.tone === "bad");
  if (failing) return failing;
  if (kind === "CronJob") return hasLastJobFailed(workload) ? health("bad", "Job failed") : health("ok", "Scheduled");
  if (kind === "Job") return health("busy", "Running");
  if (condition(workload, "Progressing")?.status === "False") return health("bad", "Stalled");
  if (spec.paused) return health("idle", "Paused");
  const { ready = 0, desired = 0 } = replicas(workload) ?? {};
  const isObserved = (it.observedGeneration ?? 0) >= (workload.metadata.generation ?? 0);
  if (!isObserved || isRollingOut(workload, desired) || ready !== desired) return health("busy", "Progressing");
  return desired ? health("ok", "Ready") : health("idle", "Scaled to 0");
}
