// The console's behaviour in the browser: live updates, charts, selection in the heat map, and shortcuts.
// The server renders all text. This script never turns data into markup.
"use strict";

const byId = (id) => document.getElementById(id);

// ---- Live updates ----

// htmx reports the steps of a morph only to extensions.
htmx.registerExtension("console", {
  htmx_before_morph_attr: (_, { attrName }) => attrName !== "open",
  htmx_before_morph_node(_, { oldNode: old, newNode: fresh }) {
    if (!old.id || old.id !== fresh.id) return true;
    if (old.dataset.chart) old.dataset.chart = fresh.dataset.chart;
    return !old.dataset.chart && !("keep" in old.dataset);
  },
});

document.addEventListener("htmx:before:request", (event) => {
  const isFinal = event.target.id === "main" && !("live" in byId("page").dataset);
  if (document.hidden || isFinal || !byId("paused").hidden) event.preventDefault();
});
document.addEventListener("htmx:after:request", (event) => {
  const { response, text } = event.detail.ctx;
  const isError = response.status >= 400;
  byId("offline").hidden = !isError;
  // During an outage, a key's page has no editor. That must not discard what the user has typed.
  const draft = document.querySelector("#edit textarea");
  const isEdited = draft && ("unsaved" in draft.dataset || draft.value !== draft.defaultValue);
  if (isError || (event.target.id === "main" && isEdited && !text.includes('id="edit"'))) event.preventDefault();
});
document.addEventListener("htmx:error", () => (byId("offline").hidden = false));
document.addEventListener("htmx:after:swap", (event) => event.target.id !== "status" && drawCharts());

byId("pause").addEventListener("click", (event) => {
  byId("paused").hidden = !byId("paused").hidden;
  event.target.setAttribute("aria-pressed", !byId("paused").hidden);
});

// Reloading a page that was opened with "Refresh", or sharing its URL, should not discard its traces.
if (new URLSearchParams(location.search).has("refresh")) {
  history.replaceState(null, "", location.href.replace("refresh=1", "keep=1"));
}

// ---- Charts ----

const charts = new Map();
const CHART_HEIGHT = 132;
const SELECTED_S_MIN = 10;

/** Resolve a colour of the style sheet. A canvas does not understand var() and light-dark(). */
function colour(name) {
  const probe = document.body.appendChild(document.createElement("i"));
  probe.style.color = `var(--${name})`;
  const resolved = getComputedStyle(probe).color;
  probe.remove();
  return resolved;
}

const iso = (seconds) => new Date(seconds * 1000).toISOString().slice(0, 19).replace("T", " ");

/** Open the page again with the period that the user has dragged across. */
function openPeriod(chart, url) {
  const { left, width } = chart.select;
  if (width < 3) return;
  const [from, to] = [left, left + width].map((position) => chart.posToVal(position, "x"));
  const target = new URL(url, location.href);
  target.searchParams.set("since", iso(from));
  target.searchParams.set("until", iso(Math.max(to + 1, from + SELECTED_S_MIN)));
  location.assign(target);
}

/** Return the positions of the values without a neighbour, which a line alone would not show. */
function isolated(chart, series) {
  const values = chart.data[series];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}

function createChart(element, { labels, unit }) {
  const axis = { stroke: colour("muted"), font: "11px system-ui, sans-serif", ticks: { show: false } };
  const tick = (step) => (seconds) => iso(seconds).slice(...(step >= 21600 ? [5, 16] : [11, step >= 60 ? 16 : 19]));
  const strokes = [labels[0] === "errors" ? "bad" : "accent", "muted", "warning", "good"].map(colour);
  const number = (value) => value.toLocaleString("en", { maximumSignificantDigits: 3 });
  const compact = (value) => value.toLocaleString("en", { notation: value >= 1000 ? "compact" : "standard", maximumSignificantDigits: 3 });
  const options = {
    width: element.clientWidth,
    height: CHART_HEIGHT,
    padding: [8, 22, 0, 0],
    tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
    cursor: { drag: { setScale: false }, y: false, sync: { key: "history", filters: { pub: (type) => type === "mousemove" } } },
    hooks: { setSelect: [(chart) => openPeriod(chart, element.dataset.url)] },
    scales: {
      x: { range: () => JSON.parse(element.dataset.chart).range },
      y: { range: (_, __, highest) => [0, Math.max(1, (highest ?? 0) * 1.15)] },
    },
    axes: [
      { ...axis, size: 24, space: 64, grid: { show: false }, values: (_, ticks, __, ___, step) => ticks.map(tick(step)) },
      { ...axis, size: 46, space: 28, grid: { stroke: colour("line"), width: 1 }, values: (_, ticks) => ticks.map(compact) },
    ],
    series: [
      { label: "time", value: (_, seconds) => (seconds == null ? "" : iso(seconds).slice(5)) },
      ...labels.map((label, position) => ({
        label,
        stroke: strokes[position % strokes.length],
        fill: position ? undefined : strokes[0].replace("rgb", "rgba").replace(")", ", 0.1)"),
        width: position ? 1 : 2,
        points: { show: false, filter: isolated, size: 4 },
        value: (_, value) => (value == null ? "" : number(value) + unit),
      })),
    ],
  };
  return Object.assign(new uPlot(options, [[], ...labels.map(() => [])], element), { labels: String(labels) });
}

function drawCharts({ again = false } = {}) {
  for (const [element, chart] of charts) {
    if (again || !element.isConnected || chart.labels !== String(JSON.parse(element.dataset.chart).labels)) {
      chart.destroy();
      charts.delete(element);
    }
  }
  for (const element of document.querySelectorAll("[data-chart]")) {
    const content = JSON.parse(element.dataset.chart);
    if (!charts.has(element)) charts.set(element, createChart(element, content));
    charts.get(element).setData([content.x, ...content.y]);
  }
}

drawCharts();
addEventListener("resize", () => drawCharts({ again: true }));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => drawCharts({ again: true }));

byId("theme").addEventListener("click", () => {
  const root = document.documentElement;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("kvctl-theme", root.dataset.theme);
  drawCharts({ again: true });
});

// ---- Selection in the heat map ----

let anchor = null; // The corners of the selection, as [column, row].
let corner = null;
let isDragging = false;

function grid() {
  const { times, durations } = byId("heat-map").dataset;
  const edges = [JSON.parse(times), JSON.parse(durations)];
  return { edges, sizes: edges.map((list) => list.length - 1) };
}

/** Return the first and the last edge of the selection on one axis. */
const extent = (axis) => [Math.min(anchor[axis], corner[axis]), Math.max(anchor[axis], corner[axis]) + 1];

function moveCorner(cell, extend) {
  const { sizes } = grid();
  corner = cell.map((position, axis) => Math.max(0, Math.min(sizes[axis] - 1, position)));
  if (!extend || !anchor) anchor = corner;
  [["x", "width"], ["y", "height"]].forEach(([start, length], axis) => {
    const [first, last] = extent(axis);
    byId("selection").setAttribute(start, `${(100 * first) / sizes[axis]}%`);
    byId("selection").setAttribute(length, `${(100 * (last - first)) / sizes[axis]}%`);
  });
}

function cellAt(event) {
  const box = byId("heat-map").getBoundingClientRect();
  const shares = [(event.clientX - box.left) / box.width, (event.clientY - box.top) / box.height];
  return grid().sizes.map((size, axis) => Math.floor(shares[axis] * size));
}

function openSelection() {
  const [[from, to], [max, min]] = grid().edges.map((edges, axis) => extent(axis).map((edge) => edges[edge]));
  const target = new URL(byId("heat-map").dataset.url, location.href);
  const area = { from, to, min: Number(min.toPrecision(6)), max: Number(max.toPrecision(6)) };
  for (const [name, value] of Object.entries(area)) target.searchParams.set(name, value);
  location.assign(target);
}

document.addEventListener("pointerdown", (event) => {
  isDragging = event.button === 0 && Boolean(event.target.closest("#heat-map"));
  if (isDragging) moveCorner(cellAt(event), false);
});
document.addEventListener("pointermove", (event) => isDragging && moveCorner(cellAt(event), true));
document.addEventListener("pointercancel", () => (isDragging = false));
document.addEventListener("pointerup", () => {
  if (isDragging) openSelection();
  isDragging = false;
});

// ---- Keyboard ----

const STEPS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  const shortcut = document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"]`);
  if (event.target.id === "heat-map" && event.key in STEPS) {
    moveCorner((corner ?? [0, 0]).map((position, axis) => position + STEPS[event.key][axis]), event.shiftKey);
  } else if (event.target.id === "heat-map" && event.key === "Enter" && corner) {
    openSelection();
  } else if (shortcut) {
    shortcut.matches("input") ? shortcut.select() : shortcut.click();
    shortcut.focus();
  } else {
    return;
  }
  event.preventDefault();
});
