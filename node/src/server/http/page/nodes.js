// Draws the table of nodes.

/** @typedef {Member & { rates: Rates, sources: string[] }} Row `sources` names the members whose partitions move to this one. */

/**
 * The columns after the node's name. An optional column is omitted if no node has a value for it.
 * @type {{ label: string, kind?: string, isOptional?: boolean, value: (row: Row) => Content | null | undefined }[]}
 */
const COLUMNS = [
  { label: "state", value: stateLabel },
  { label: "host", isOptional: true, value: row => row.host },
  { label: "zone", isOptional: true, value: row => row.zone },
  { label: "partitions owned / stored", kind: "number", value: row => `${formatNumber(row.owned)} / ${formatNumber(row.held)}` },
  { label: "keys owned", kind: "number", value: ({ figures }) => figures && formatNumber(figures.keys) },
  { label: "data", kind: "number", value: ({ figures }) => figures && formatBytes(figures.bytes) },
  { label: "disk", kind: "number", value: diskUse },
  { label: "requests/s", kind: "number", value: ({ rates }) => rates.requests === undefined ? null : formatNumber(rates.requests) },
  { label: "median", kind: "number", value: row => row.rates.median },
  { label: "p99", kind: "number", value: row => row.rates.p99 },
  { label: "receiving", kind: "number", isOptional: true, value: incomingData },
];

/**
 * @param {Ring} ring
 * @param {Samples} samples
 * @param {string | undefined} highlighted The name of the selected member.
 */
function drawNodes(ring, samples, highlighted) {
  const rows = ring.members.map((member, index) => {
    const sources = ring.flows.filter(flow => flow.to === index).map(flow => ring.members[flow.from].name);
    return { ...member, index, sources, rates: samples.rates(member) };
  });
  // In a large ring, the nodes that need attention would otherwise be hard to find.
  rows.sort((a, b) => Number(b.down) - Number(a.down) || Number(isSick(b)) - Number(isSick(a))
    || a.name.localeCompare(b.name, "en", { numeric: true }));
  const columns = COLUMNS.filter(column => !column.isOptional || rows.some(column.value));
  update(select("#columns"), [html("th", {}, "node"), ...columns.map(({ label, kind = "" }) => html("th", { class: kind }, label))]);
  update(select("#members"), rows.map(row => {
    const attributes = { value: row.name, title: row.address, "aria-pressed": String(row.name === highlighted) };
    const cells = columns.map(({ label, kind = "", value }) => {
      const content = value(row);
      return html("td", { class: content ? kind : `${kind} empty dim`, "data-label": label }, content ?? "–");
    });
    return html("tr", {}, html("td", {}, html("button", attributes, memberLabel(ring, row.index))), ...cells);
  }));
}

/** @param {Row} row */
function stateLabel(row) {
  const { down, state, symptoms } = row;
  if (down) return html("span", { class: "bad" }, "unreachable");
  if (isSick(row)) return html("span", { class: "bad", title: describeSickness(row) }, `sick: ${Object.keys(symptoms).join(", ")}`);
  return state === "serving" ? state : html("span", { class: "move" }, state);
}

/** @param {Row} row */
function diskUse({ figures }) {
  return figures?.disk_total ? `${Math.round(100 - figures.disk_free * 100 / figures.disk_total)}%` : null;
}

/** @param {Row} row */
function incomingData({ sources, rates }) {
  if (!sources.length && !rates.movedBytes) return null;
  const title = sources.length ? `from ${sources.join(", ")}` : "";
  return html("span", { class: "flow", title }, `${formatBytes(rates.movedBytes ?? 0)}/s`);
}
