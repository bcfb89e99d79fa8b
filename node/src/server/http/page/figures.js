// Derives rates and latencies from the nodes' counters, and formats numbers.

/** @typedef {{ seconds: number, ring: Ring }} Sample */
/** @typedef {{ requests?: number, movedBytes?: number, median?: string, p99?: string }} Rates */

const RATE_WINDOW_SECONDS = 10;
const SAMPLES_MAX = 32;

/** The recent responses of the node. */
class Samples {
  /** @type {Sample[]} */
  #recent = [];
  /** @type {Sample | undefined} The first sample of the current rebalance. */
  #rebalanceStart;

  /** @param {Ring} ring */
  add(ring) {
    const sample = { seconds: performance.now() / 1000, ring };
    const recent = this.#recent.filter(({ seconds }) => sample.seconds - seconds <= RATE_WINDOW_SECONDS);
    this.#recent = [...recent, sample].slice(-SAMPLES_MAX);
    if (ring.rebalance?.target_epoch !== this.#rebalanceStart?.ring.rebalance?.target_epoch) this.#rebalanceStart = sample;
  }

  /**
   * Returns the rates of a member of the latest sample.
   * @param {Member} member
   * @returns {Rates}
   */
  rates({ name, figures: now }) {
    const latest = this.#recent.at(-1);
    if (!now || !latest) return {};
    for (const { seconds, ring } of this.#recent.slice(0, -1)) {
      const then = ring.members.find(member => member.name === name && member.figures)?.figures;
      if (!then) continue;
      const requests = (now.requests ?? 0) - (then.requests ?? 0);
      const movedBytes = now.moved_bytes - then.moved_bytes;
      const buckets = now.latency_buckets.map((count, index) => count - (then.latency_buckets[index] ?? 0));
      // A counter decreases only if the node has restarted since this sample.
      if (Math.min(requests, movedBytes, ...buckets) < 0) continue;
      return {
        requests: now.requests === null ? undefined : requests / (latest.seconds - seconds),
        movedBytes: movedBytes / (latest.seconds - seconds),
        median: formatQuantile(0.5, buckets, ring.latency_bounds_micros),
        p99: formatQuantile(0.99, buckets, ring.latency_bounds_micros),
      };
    }
    return {};
  }

  /** Returns the progress of the rebalance, from 0 to 1. */
  fractionMoved() {
    const rebalance = this.#recent.at(-1)?.ring.rebalance;
    return rebalance?.copies ? Math.max(0, 1 - rebalance.copies_left / rebalance.copies) : 0;
  }

  /** Estimates the remaining time of the rebalance, from its progress since the page first saw it. */
  secondsLeft() {
    const [first, last] = [this.#rebalanceStart, this.#recent.at(-1)];
    if (!first?.ring.rebalance || !last?.ring.rebalance) return undefined;
    const left = last.ring.rebalance.copies_left;
    const done = first.ring.rebalance.copies_left - left;
    return done > 0 ? (last.seconds - first.seconds) * left / done : undefined;
  }
}

/**
 * Formats the bound of the histogram bucket that contains a quantile. The last bucket has no upper bound.
 * @param {number} quantile
 * @param {number[]} buckets
 * @param {number[]} boundsMicros
 */
function formatQuantile(quantile, buckets, boundsMicros) {
  let remaining = sum(buckets) * quantile;
  if (!remaining) return undefined;
  const index = buckets.findIndex(count => (remaining -= count) <= 0);
  return index < boundsMicros.length ? `≤ ${boundsMicros[index] / 1000} ms` : `> ${Math.max(...boundsMicros) / 1000} ms`;
}

/** @param {number[]} numbers */
const sum = numbers => numbers.reduce((total, number) => total + number, 0);

/** @param {number} number */
const formatNumber = number => Math.round(number).toLocaleString("en");

/** @type {(count: number, singular: string, plural?: string) => string} */
const formatCount = (count, singular, plural = `${singular}s`) => `${formatNumber(count)} ${count === 1 ? singular : plural}`;

/** @param {number} bytes */
function formatBytes(bytes) {
  const unit = Math.floor(Math.log2(Math.max(1, bytes)) / 10);
  const value = bytes / 1024 ** unit;
  return `${value.toFixed(unit && value < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][unit]}`;
}

/** @param {number} seconds */
function formatDuration(seconds) {
  if (seconds < 90) return `${Math.ceil(seconds)} s`;
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/**
 * Formats ascending numbers as ranges, such as "1–3, 7".
 * @param {number[]} numbers
 */
function formatRanges(numbers) {
  const firsts = numbers.filter((number, index) => numbers[index - 1] !== number - 1);
  const lasts = numbers.filter((number, index) => numbers[index + 1] !== number + 1);
  return firsts.map((first, index) => first === lasts[index] ? first : `${first}–${lasts[index]}`).join(", ");
}
