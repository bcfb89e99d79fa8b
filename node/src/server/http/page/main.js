// Polls the node, and handles the user's input.

const POLL_INTERVAL_MS = 1000;
const LATENCY_POLL_INTERVAL_MS = 3000;
const HIDDEN_POLL_INTERVAL_MS = 8000;
const REQUEST_TIMEOUT_MS = 10000;

const keyInput = /** @type {HTMLInputElement} */ (select("#key"));
const recentSamples = new Samples();

/**
 * `partition` is the partition to explain while no key is entered. `lookups` counts the requests for walks.
 * @type {{ ring?: Ring, walk?: Walk, highlighted?: string, partition: number, lookups: number }}
 */
const view = { partition: 0, lookups: 0 };

/**
 * Returns the node's JSON response, or throws its error message.
 * @param {string} path
 * @param {RequestInit} [options]
 */
async function request(path, options) {
  // A relative URL would inherit any credentials in the page's URL, which `fetch` rejects.
  const response = await fetch(location.origin + path, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS), ...options });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** @param {unknown} error */
const errorMessage = error => (error instanceof Error ? error.message : String(error)).trim();

function draw() {
  const { ring, walk, highlighted } = view;
  select("main").hidden = !ring?.epoch;
  if (!ring?.epoch) return;
  drawRing(ring, walk?.partition, highlighted);
  drawNodes(ring, recentSamples, highlighted);
  // Members may have other positions in another epoch. The next poll resolves the difference.
  if (walk?.epoch === ring.epoch) drawWalk(ring, walk);
}

/** Fetches the walk of the key or partition. Only the latest lookup counts, because responses may arrive out of order. */
async function lookUp() {
  const lookup = ++view.lookups;
  try {
    const walk = await (keyInput.value
      ? request("/ui/key.json", { method: "POST", body: keyInput.value })
      : request(`/ui/partition.json?number=${view.partition}`));
    if (lookup === view.lookups) view.walk = walk;
  } catch (error) {
    if (lookup !== view.lookups) return;
    view.walk = undefined;
    drawWalkError(errorMessage(error));
  }
}

async function poll() {
  try {
    // During an upgrade, the request may reach a node that does not sample requests.
    /** @type {[Ring, BusiestKeys | null]} */
    const [ring, busiest] = await Promise.all([request("/ui/ring.json"), request("/ui/top.json").catch(() => null)]);
    view.ring = ring;
    recentSamples.add(ring);
    if (ring.epoch && view.walk?.epoch !== ring.epoch) await lookUp();
    drawHeadline(summarize(ring, recentSamples));
    drawFacts(ring, recentSamples);
    if (busiest) drawTop(busiest);
    drawExpensive(busiest?.expensive ?? []);
    draw();
    select("main").classList.remove("stale");
  } catch (error) {
    drawHeadline({ title: "This node is not responding", detail: `The data shown may be stale (${errorMessage(error)}).`, kind: "bad" });
    select("main").classList.add("stale");
  }
  setTimeout(poll, document.hidden ? HIDDEN_POLL_INTERVAL_MS : POLL_INTERVAL_MS);
}

/** Polls separately, because a diagnosis waits for the nodes that do not respond. */
async function pollLatency() {
  // During an upgrade, the request may reach a node without a diagnosis.
  await request("/ui/doctor.json").then(drawLatency, () => (select("#latency").hidden = true));
  setTimeout(pollLatency, document.hidden ? HIDDEN_POLL_INTERVAL_MS : LATENCY_POLL_INTERVAL_MS);
}

keyInput.addEventListener("input", () => lookUp().then(draw));

select("#ring").addEventListener("click", ({ clientX, clientY }) => {
  const { x, y, width, height } = select("#ring").getBoundingClientRect();
  const turn = Math.atan2(clientX - x - width / 2, y + height / 2 - clientY) / (2 * Math.PI);
  view.partition = Math.floor((turn + 1) % 1 * (view.ring?.partitions ?? 0));
  keyInput.value = "";
  lookUp().then(draw);
});

select("#members").addEventListener("click", ({ target }) => {
  const button = /** @type {Element} */ (target).closest("button");
  if (!button) return;
  const isSelected = button.value !== view.highlighted;
  view.highlighted = isSelected ? button.value : undefined;
  // Otherwise `update` would replace the button, which would lose the focus.
  button.setAttribute("aria-pressed", String(isSelected));
  draw();
  if (isSelected) select("#ring").scrollIntoView({ block: "nearest" });
});

poll();
pollLatency();
