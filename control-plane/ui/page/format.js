// Numbers, times and quantities as text.

const NUMBER = new Intl.NumberFormat("en");
/** @type {Record<string, number>} */
const SUFFIXES = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };
const BINARY_SUFFIXES = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/** @param {number} value */
export function number(value) {
  return NUMBER.format(value);
}

/**
 * @param {number} value
 * @param {string} noun Its plural must end in s.
 */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {number} milliseconds */
export function age(milliseconds) {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 120) return `${seconds}s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)}m`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)}h` : `${Math.floor(seconds / 86_400)}d`;
}

/** @param {number} milliseconds */
export function duration(milliseconds) {
  const size = Math.abs(milliseconds);
  if (size >= 600_000) return age(size);
  if (size >= 10_000) return `${Number((milliseconds / 1000).toFixed(1))} s`;
  return `${number(Number(milliseconds.toFixed(size < 10 ? 1 : 0)) + 0)} ms`;
}

/** The value of a Kubernetes quantity, or NaN. @param {string | undefined} text */
export function quantity(text) {
  const [, digits, suffix = ""] = /^(.*\d)([a-zA-Z]*)$/.exec(text ?? "") ?? [];
  return Number(digits) * (SUFFIXES[suffix] ?? 1024 ** (BINARY_SUFFIXES.indexOf(suffix) + 1));
}

/** @param {number} value */
export function bytes(value) {
  return value < 2 ** 30 ? `${Math.round(value / 2 ** 20)} MiB` : `${(value / 2 ** 30).toFixed(1)} GiB`;
}

/** @param {number} value */
export function cores(value) {
  return String(Number(value.toFixed(2)));
}
