// Lists the findings of LATENCY DOCTOR, and draws the round trips between the nodes as a matrix.

/** In a larger ring, the matrix has only the nodes with the longest round trips. */
const MATRIX_NODES_MAX = 12;

/** @param {number} micros */
const formatMilliseconds = micros => (micros / 1000).toFixed(micros < 9950 ? 1 : 0);

/** @param {Diagnosis} diagnosis */
function drawLatency({ findings, summary, nodes, round_trips }) {
  select("#latency").hidden = false;
  select("#summary").textContent = summary;
  update(select("#findings"), findings.map(finding => html("li", {}, finding)));

  /** @param {number} node */
  const longestTo = node => Math.max(...round_trips.map(row => row[node]?.mean_micros ?? 0));
  const slowestFirst = nodes.map((_, node) => node).sort((left, right) => longestTo(right) - longestTo(left));
  const shown = slowestFirst.slice(0, MATRIX_NODES_MAX).sort((left, right) => left - right);
  select("#round-trips").hidden = nodes.length < 2;
  select("#matrix-note").textContent = shown.length < nodes.length ? `The ${shown.length} slowest of ${nodes.length} nodes.` : "";
  const header = html("tr", {}, html("th", {}, "from \\ to"), ...shown.map(to => html("th", { class: "number", scope: "col" }, nodes[to])));
  const rows = shown.map(from => html("tr", {}, html("th", { scope: "row" }, nodes[from]), ...shown.map(to => linkCell(round_trips[from][to]))));
  update(select("#matrix"), [header, ...rows]);
}

/** @param {Link | null} link */
function linkCell(link) {
  if (!link) return html("td", { class: "number dim" }, "–");
  const title = `99% within ${link.p99_micros / 1000} ms${link.is_marked ? ", marked as slow" : ""}`;
  const mean = formatMilliseconds(link.mean_micros);
  return link.is_marked ? html("td", { class: "number bad", title }, html("b", {}, `${mean} slow`)) : html("td", { class: "number", title }, mean);
}
