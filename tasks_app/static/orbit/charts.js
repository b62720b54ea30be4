// <orbit-chart> draws the time series in its data-chart attribute (see admin/charts.py) with the theme's Chart.js.
(() => {
  const MINUTE_MS = 60_000;
  const DAY_MS = 24 * 60 * MINUTE_MS;
  const TICK_STEPS_MS = [5, 10, 15, 30, 120, 180, 360, 720, 1440, 2880].map((minutes) => minutes * MINUTE_MS);
  const TICK_WIDTH_PX = 64;

  // A live refresh replaces the elements. Their charts are reused, so that tooltips and hidden series survive it.
  const charts = new Map();

  // The server has already shifted the times to the site's time zone.
  const format = (time, options) =>
    new Date(time).toLocaleString(document.documentElement.lang, { timeZone: "UTC", hourCycle: "h23", ...options });
  const clock = (time) => format(time, { hour: "2-digit", minute: "2-digit" });
  const day = (time) => format(time, { month: "short", day: "numeric" });

  // Labels round times only, and as many of them as fit.
  function timeAxis({ times, intervalMs }, colors) {
    const fits = (step, width) => ((times.length * intervalMs) / step) * TICK_WIDTH_PX <= width;
    return {
      stacked: true,
      grid: { drawOnChartArea: false, offset: false, tickLength: 4, color: colors.axis },
      border: { color: colors.axis },
      afterBuildTicks(axis) {
        const step = TICK_STEPS_MS.find((one) => fits(one, axis.chart.width)) ?? TICK_STEPS_MS.at(-1);
        axis.ticks = axis.ticks.filter((tick) => times[tick.value] % step < intervalMs);
      },
      ticks: {
        color: colors.text,
        autoSkip: false,
        maxRotation: 0,
        callback: (index) => (times[index] % DAY_MS >= intervalMs ? clock(times[index]) : day(times[index])),
      },
    };
  }

  // Counts use a linear scale. Durations range from milliseconds to hours, so they come with logarithmic ticks.
  function valueAxis({ logTicks }, colors) {
    const axis = {
      grid: { color: colors.grid, drawTicks: false },
      border: { display: false },
      ticks: { color: colors.text, padding: 8 },
      afterFit: (scale) => { scale.width = Math.max(scale.width, 60); }, // aligns the time axes of adjacent charts
    };
    if (!logTicks) {
      return { ...axis, stacked: true, min: 0, suggestedMax: 4, ticks: { ...axis.ticks, precision: 0, maxTicksLimit: 6 } };
    }
    const labels = new Map(logTicks);
    return {
      ...axis,
      type: "logarithmic",
      min: logTicks[0][0],
      max: logTicks.at(-1)[0],
      afterBuildTicks: (scale) => { scale.ticks = logTicks.map(([value]) => ({ value })); },
      ticks: { ...axis.ticks, autoSkip: false, callback: (value) => labels.get(value) },
    };
  }

  function dataset(series, color, hidden) {
    const { name, label, type, values, texts } = series;
    const common = { name, label, type, texts, hidden, data: values, borderColor: color, backgroundColor: color };
    if (type === "bar") return { ...common, stack: "bars", order: 1, categoryPercentage: 1, barPercentage: 0.8 };
    // A dashed line bridges intervals without a value. A value between two such gaps gets a dot.
    const isIsolated = (index) => (values[index - 1] ?? null) === null && (values[index + 1] ?? null) === null;
    return {
      ...common,
      stack: name,
      borderWidth: 1.5,
      borderJoinStyle: "round",
      spanGaps: true,
      segment: { borderDash: ({ p0, p1 }) => (p0.skip || p1.skip ? [2, 4] : undefined) },
      pointRadius: ({ dataIndex }) => (isIsolated(dataIndex) ? 2 : 0),
      pointHoverRadius: 3.5,
    };
  }

  function tooltip({ times, intervalMs, zone }, colors) {
    const interval = (start) => `${day(start)}, ${clock(start)}–${clock(start + intervalMs)} ${zone}`;
    return {
      position: "nearest",
      backgroundColor: colors.tooltip,
      titleFont: { weight: 600 },
      padding: 10,
      caretPadding: 8,
      bodySpacing: 4,
      boxPadding: 4,
      usePointStyle: true,
      boxWidth: 8,
      boxHeight: 8,
      itemSort: (one, other) => one.datasetIndex - other.datasetIndex,
      callbacks: {
        title: ([item]) => (item ? interval(times[item.dataIndex]) : ""),
        label: (item) => `${item.dataset.label}: ${item.dataset.texts?.[item.dataIndex] ?? item.formattedValue}`,
      },
    };
  }

  class OrbitChart extends HTMLElement {
    connectedCallback() {
      // The canvas is in a shadow root, so that a live refresh still finds the markup equal to the server's.
      const root = this.shadowRoot ?? this.attachShadow({ mode: "open" });
      if (charts.has(this.id)) {
        root.append(this.chart.canvas.parentNode);
      } else {
        const frame = root.appendChild(document.createElement("div"));
        Object.assign(frame.style, { position: "absolute", inset: 0 });
        const canvas = frame.appendChild(document.createElement("canvas"));
        Chart.defaults.font.family = getComputedStyle(this).fontFamily;
        charts.set(this.id, { chart: new Chart(canvas, { type: "bar" }), hidden: new Set() });
      }
      this.draw();
    }

    get chart() {
      return charts.get(this.id).chart;
    }

    toggle(name) {
      const { hidden } = charts.get(this.id);
      if (!hidden.delete(name)) hidden.add(name);
      this.draw();
    }

    draw() {
      const { chart, hidden } = charts.get(this.id);
      const data = JSON.parse(this.dataset.chart);
      const color = (name) => getComputedStyle(this).getPropertyValue(`--orbit-chart-${name}`).trim();
      const colors = { text: color("text"), grid: color("grid"), axis: color("axis"), tooltip: color("tooltip") };
      chart.data = {
        labels: data.times.map(String),
        datasets: data.series.map((series) => dataset(series, color(series.name), hidden.has(series.name))),
      };
      chart.options = {
        locale: "en",
        animation: false,
        responsive: true,
        maintainAspectRatio: false,
        interaction: { mode: "index", intersect: false },
        plugins: { legend: { display: false }, tooltip: tooltip(data, colors) },
        scales: { x: timeAxis(data, colors), y: valueAxis(data, colors) },
      };
      chart.resize();
      chart.update();
      for (const button of this.closest("figure").querySelectorAll("[data-orbit-series]")) {
        button.setAttribute("aria-pressed", !hidden.has(button.dataset.orbitSeries));
      }
    }
  }

  addEventListener("DOMContentLoaded", () => {
    customElements.define("orbit-chart", OrbitChart);
    // The theme switches between light and dark with a class on <html>.
    const redraw = () => document.querySelectorAll("orbit-chart").forEach((element) => element.draw());
    new MutationObserver(redraw).observe(document.documentElement, { attributeFilter: ["class"] });
    document.fonts.ready.then(redraw);
  });

  document.addEventListener("click", (event) => {
    const button = event.target.closest("[data-orbit-series]");
    button?.closest("figure").querySelector("orbit-chart").toggle(button.dataset.orbitSeries);
  });
})();
