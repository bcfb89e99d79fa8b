// Draws the clockwise walk that finds the replicas of a partition.

/** The enlarged part of the ring: its number of partitions, its width in turns, and its radii. */
const ENLARGED = { partitions: 9, turns: 0.124, inner: 530, outer: 566 };
const LISTED_FALLBACKS_MAX = 5;
const SKIP_REASONS = {
  "same-node": "already a replica",
  "same-host": "its host has a replica",
  "same-zone": "its zone has a replica",
  "list-complete": "the list is complete",
};

/**
 * @param {Ring} ring
 * @param {Walk} walk A walk of the same epoch.
 */
function drawWalk(ring, walk) {
  const position = walk.slot === null ? "The keys of " : `The key hashes to slot ${walk.slot}, in `;
  const explanation = walk.slot === null ? " are stored on the next nodes clockwise." : ".";
  update(select("#position"), [
    position, html("b", {}, `partition ${walk.partition}`), explanation,
    ring.without_quorum.includes(walk.partition) ? html("b", { class: "bad" }, " It has no quorum.") : "",
    walk.steps.length ? "" : " The ring has changed since its replicas were chosen, so they differ from the clockwise order.",
  ]);
  select("#walk").hidden = false;
  drawEnlarged(ring, walk);
  update(select("#steps"), walk.steps.map(step => stepRow(ring, walk, step)));
  update(select("#lists"), [
    ...memberList(ring, "Preference list", walk.replicas),
    ...memberList(ring, "Moving to", walk.incoming),
    ...memberList(ring, "Moving from", walk.outgoing),
    ...memberList(ring, "Fallbacks", walk.fallbacks, LISTED_FALLBACKS_MAX),
  ]);
}

/** @param {string} message */
function drawWalkError(message) {
  update(select("#position"), [html("span", { class: "bad" }, message)]);
  select("#walk").hidden = true;
}

/**
 * Returns a step's symbol in the drawing, and its description. A node that is skipped as a replica can still be a fallback.
 * @param {Walk} walk
 * @param {Step} step
 */
function describeStep(walk, step) {
  if (step.outcome === "replica") {
    const rank = walk.replicas.indexOf(step.member) + 1;
    return { symbol: String(rank), text: `replica ${rank}: ${rank === 1 ? "owner" : "successor"}` };
  }
  const isFirstVisit = walk.steps.find(({ member }) => member === step.member) === step;
  const rank = walk.fallbacks.indexOf(step.member) + 1;
  const skipped = `skipped: ${SKIP_REASONS[step.outcome]}`;
  if (!rank) return { symbol: "×", text: skipped };
  if (!isFirstVisit) return { symbol: "×", text: step.outcome === "list-complete" ? "skipped: already a fallback" : skipped };
  return { symbol: `F${rank}`, text: step.outcome === "list-complete" ? `fallback ${rank}` : `${skipped}; fallback ${rank}` };
}

/**
 * @param {Ring} ring
 * @param {Walk} walk
 */
function drawEnlarged(ring, walk) {
  const { partitions, turns, inner, outer } = ENLARGED;
  /** @param {number} offset */
  const turnAt = offset => (offset / partitions - 0.5) * turns;
  const cells = Array.from({ length: partitions }, (_, offset) => {
    const partition = (walk.partition + offset) % ring.partitions;
    const step = walk.steps.at(offset);
    const isReplica = offset === 0 || step?.outcome === "replica";
    const d = segment(turnAt(offset + 0.03), turnAt(offset + 0.97), inner, outer);
    const middle = turnAt(offset + 0.5);
    return svg("g", {},
      svg("path", { class: isReplica ? "" : "unused", fill: memberColor(ring.owners[partition]), d }),
      svg("text", { class: isReplica ? "rank" : "", ...point(middle, (inner + outer) / 2), dy: 5 }, step ? describeStep(walk, step).symbol : ""),
      svg("text", { class: "dim", ...point(middle, inner - 16) }, String(partition)));
  });
  const end = turnAt(Math.min(partitions, Math.max(1, walk.steps.length)) - 0.3);
  const [from, to] = [point(turnAt(0.3), outer + 10), point(end, outer + 10)];
  update(select("#enlarged"), [
    ...cells,
    svg("circle", { cx: from.x, cy: from.y, r: 3.5 }),
    svg("path", { class: "stroke", d: `M${from.x} ${from.y}A${outer + 10} ${outer + 10} 0 0 1 ${to.x} ${to.y}` }),
    svg("path", { d: `M6 ${-outer - 10}l-9 -4v8z`, transform: `rotate(${end * 360})` }),
  ]);
}

/**
 * @param {Ring} ring
 * @param {Walk} walk
 * @param {Step} step
 */
function stepRow(ring, walk, step) {
  const { host, zone } = ring.members[step.member];
  return html("li", {},
    html("span", { class: "dim" }, String(step.partition)),
    memberLabel(ring, step.member),
    html(step.outcome === "replica" ? "b" : "span", { class: "outcome" }, describeStep(walk, step).text),
    html("small", { class: "dim" }, [host, zone].filter(Boolean).join(" · ")));
}

/**
 * @param {Ring} ring
 * @param {string} title
 * @param {number[]} members
 */
function memberList(ring, title, members, listedMax = members.length) {
  if (!members.length) return [];
  const labels = members.slice(0, listedMax).map(member => memberLabel(ring, member));
  const more = members.length - labels.length;
  return [html("dt", { class: "dim" }, title), html("dd", {}, ...labels, more ? `and ${more} more` : "")];
}
