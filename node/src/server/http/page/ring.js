// Draws the whole ring, and the headline that summarizes its state.

/** The inner and outer radius of each concentric track. */
const TRACKS = { lost: [130, 138], owners: [142, 190], moving: [194, 199] };

/**
 * @param {Ring} ring
 * @param {number | undefined} marked The partition to point at.
 * @param {string | undefined} highlighted The name of the member whose partitions stand out.
 */
function drawRing(ring, marked, highlighted) {
  /** @type {(partitions: number[], radii: number[]) => string} */
  const track = (partitions, [inner, outer]) =>
    partitions.map(partition => segment(partition / ring.partitions, (partition + 1) / ring.partitions, inner, outer)).join("");
  const owned = ring.members.map(() => /** @type {number[]} */ ([]));
  ring.owners.forEach((member, partition) => owned[member].push(partition));
  const hasHighlight = ring.members.some(({ name }) => name === highlighted);
  const owners = ring.members.map(({ name, down }, member) => {
    const isFaded = hasHighlight ? name !== highlighted : down;
    const attributes = { class: isFaded ? "owner faded" : "owner", color: memberColor(member), d: track(owned[member], lane(ring, member)) };
    return svg("path", attributes, svg("title", {}, name));
  });
  const keys = sum(ring.members.map(member => member.figures?.keys ?? 0));
  const isPartial = ring.members.some(member => member.owned && !member.figures);
  const [inner, outer] = TRACKS.owners;
  update(select("#ring"), [
    svg("circle", { class: "backdrop", r: (inner + outer) / 2, "stroke-width": outer - inner }),
    svg("g", { class: hasLanes(ring) || hasHighlight ? "sparse" : "" }, ...owners),
    svg("path", { class: "moving sparse", d: track(ring.moving, TRACKS.moving) }),
    svg("path", { class: "bad sparse", d: track(ring.without_quorum, TRACKS.lost) }),
    svg("text", { class: "total", y: 0 }, keys < 1e6 ? formatNumber(keys) : keys.toLocaleString("en", { notation: "compact" })),
    svg("text", { class: "dim", y: 20 }, `${keys === 1 ? "key" : "keys"}${isPartial ? " or more" : ""} in`),
    svg("text", { class: "dim", y: 36 }, formatCount(ring.partitions, "partition")),
    ...marked === undefined ? [] : [marker(marked, (marked + 0.5) / ring.partitions)],
  ]);
  drawLegend(ring);
}

/**
 * Whether each member has its own lane in the track of owners. Side by side, a few alternating colors would blend into one.
 * @param {Ring} ring
 */
const hasLanes = ring => ring.members.length <= PALETTE.length;

/**
 * Returns the inner and outer radius of a member's partitions.
 * @param {Ring} ring
 * @param {number} member
 */
function lane(ring, member) {
  const [inner, outer] = TRACKS.owners;
  const width = (outer - inner) / ring.members.length;
  return hasLanes(ring) ? [outer - (member + 1) * width, outer - member * width] : [inner, outer];
}

/**
 * Returns an arrowhead that points at a partition, with its number.
 * @param {number} partition
 * @param {number} turn
 */
function marker(partition, turn) {
  return svg("g", { id: "marker" },
    svg("g", { transform: `rotate(${turn * 360})` },
      svg("path", { d: "M0 -128l6 11h-12z" }),
      svg("rect", { class: "stroke", x: -3, y: -192, width: 6, height: 52, rx: 2 })),
    svg("text", { ...point(turn, 97), dy: 4, "font-weight": 650 }, String(partition)));
}

/** @param {Ring} ring */
function drawLegend(ring) {
  /** @type {(partitions: number[], kind: string, text: string) => Element[]} */
  const entry = ({ length }, kind, text) =>
    length ? [html("span", { class: kind }, html("span", { class: "swatch" }), `${formatNumber(length)} ${text}`)] : [];
  update(select("#legend"), [
    ...hasLanes(ring) ? ring.members.map((_, member) => memberLabel(ring, member)) : [],
    ...entry(ring.moving, "moving", "moving (outer marks)"),
    ...entry(ring.without_quorum, "bad", "without a quorum (inner marks)"),
  ]);
  select("#lost").hidden = !ring.without_quorum.length;
  update(select("#lost-ranges"), [formatRanges(ring.without_quorum)]);
}

/** Maximum number of sick nodes that the headline describes. */
const SICK_NODES_MAX = 3;

/** @param {Member} member */
const isSick = ({ symptoms }) => Object.keys(symptoms).length > 0;

/** @param {Member} member */
const describeSickness = ({ name, symptoms }) => `${name}: ${Object.values(symptoms).join(", and ")}.`;

/** @typedef {{ title: string, detail: string, kind?: "bad" | "move" }} Headline */

/**
 * @param {Ring} ring
 * @param {Samples} samples
 * @returns {Headline}
 */
function summarize(ring, samples) {
  if (!ring.epoch) return { title: "No ring yet", detail: "This node is waiting for its first ring." };
  const down = ring.members.filter(member => member.down);
  const outage = down.length === 1 ? `${down[0].name} is unreachable` : `${down.length} nodes are unreachable`;
  if (ring.without_quorum.length) {
    const title = `No quorum for ${formatNumber(ring.without_quorum.length)} of ${formatCount(ring.partitions, "partition")}`;
    const detail = `${outage}. Commands on keys in these partitions may fail${ring.sloppy ? ", and reads may be stale" : ""}.`;
    return { title, detail, kind: "bad" };
  }
  const sick = ring.members.filter(isSick);
  if (sick.length) {
    const sickness = sick.length === 1 ? `${sick[0].name} is sick` : `${sick.length} nodes are sick`;
    const detail = sick.slice(0, SICK_NODES_MAX).map(describeSickness).join(" ");
    return { title: down.length ? `${outage}, and ${sickness}` : sickness, detail, kind: "bad" };
  }
  if (down.length) return { title: outage, detail: "Every partition still has a quorum, so all keys are served.", kind: "bad" };
  if (!ring.rebalance && !ring.moving.length) {
    return { title: "Healthy", detail: `${formatCount(ring.members.length, "node")}, no data moving` };
  }
  const rate = sum(ring.members.map(member => samples.rates(member).movedBytes ?? 0));
  const left = samples.secondsLeft();
  const details = [formatCount(ring.members.length, "node"), rate && `${formatBytes(rate)}/s`, left && `about ${formatDuration(left)} left`];
  const title = ring.rebalance ? `Moving data: ${Math.floor(samples.fractionMoved() * 100)}%` : "Moving data";
  return { title, detail: details.filter(Boolean).join(", "), kind: "move" };
}

/** @param {Headline} headline */
function drawHeadline({ title, detail, kind }) {
  update(select("#state"), [html("span", { class: kind ?? "" }, title)]);
  update(select("#detail"), [detail]);
}

/**
 * @param {Ring} ring
 * @param {Samples} samples
 */
function drawFacts(ring, samples) {
  const [n, r, w] = ring.quorums;
  const facts = `${formatCount(n, "copy", "copies")} of each key · r = ${r}, w = ${w} · epoch ${ring.epoch} · seen from ${ring.node}`;
  update(select("#facts"), ring.epoch ? [facts] : []);
  select("#progress").hidden = !ring.rebalance;
  select("#progress").setAttribute("value", String(samples.fractionMoved()));
}
