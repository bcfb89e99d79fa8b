// Draws the tables of the busiest keys and of the expensive requests.

const TOP_COLUMNS = ["database", "share of requests", "reads/s", "writes/s", "traffic"];
const EXPENSIVE_COLUMNS = ["requests", "time each", "size each", "locked slots"];

/** @param {BusiestKeys} busiest */
function drawTop({ reporting, members, requests, keys }) {
  const coverage = reporting < members ? ` Only ${reporting} of ${members} nodes have reported.` : "";
  select("#top-note").textContent = (keys.length ? "Estimated from samples of the last 10 seconds." : "No key stands out.") + coverage;
  select("#top table").hidden = !keys.length;
  update(select("#top-columns"), [html("th", {}, "key"), html("th", {}, "node"), ...TOP_COLUMNS.map(label => html("th", { class: "number" }, label))]);
  update(select("#top-keys"), keys.map(({ key, node, database, reads, writes, bytes }) => {
    const share = `${((reads + writes) * 100 / Math.max(1, requests)).toFixed(1)}%`;
    const figures = [String(database), share, formatNumber(reads), formatNumber(writes), `${formatBytes(bytes)}/s`];
    const cells = figures.map((figure, index) => html("td", { class: "number", "data-label": TOP_COLUMNS[index] }, figure));
    return html("tr", {}, html("td", {}, key), html("td", { "data-label": "node" }, node ?? "–"), ...cells);
  }));
}

/** @param {ExpensiveRequests[]} rows */
function drawExpensive(rows) {
  select("#expensive").hidden = !rows.length;
  const labels = ["command", "client", "key"].map(label => html("th", {}, label));
  update(select("#expensive-columns"), [...labels, ...EXPENSIVE_COLUMNS.map(label => html("th", { class: "number" }, label))]);
  update(select("#expensive-requests"), rows.map(({ command, client, key, database, count, mean_micros, mean_bytes, slots }) => {
    const figures = [formatNumber(count), `${formatMilliseconds(mean_micros)} ms`, formatBytes(mean_bytes), formatNumber(slots)];
    const cells = figures.map((figure, index) => html("td", { class: "number", "data-label": EXPENSIVE_COLUMNS[index] }, figure));
    const place = key === null ? "–" : key + (database ? ` (database ${database})` : "");
    return html("tr", {}, html("td", {}, command), html("td", { "data-label": "client" }, client), html("td", { "data-label": "key" }, place), ...cells);
  }));
}
