// The lines of the last hour, drawn as SVG. Figures of the moment under the pointer stand beside their names.

import { clock, make } from "./dom.js";

const [WIDTH, HEIGHT] = [600, 120];

function shape(tag, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

// `lines` are [name, value of a point]; `format` writes a value.
export function chart(title, lines, format) {
  const drawing = shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" });
  const names = lines.map(([name], index) => {
    const value = make("b");
    return { value, label: make("span", { "data-line": index }, `${name} `, value) };
  });
  const [top, begin, end] = [make("span", { class: "top" }), make("span"), make("span")];
  const figure = make(
    "figure", {},
    make("figcaption", {}, make("h3", {}, title), ...names.map((it) => it.label)),
    top,
    make("div", { class: "plot" }, drawing),
    make("div", { class: "axis" }, begin, end),
  );
  let points = [];
  let pointed = null;

  function draw() {
    if (!points.length) return;
    const [first, last] = [Date.parse(points[0].at), Date.parse(points.at(-1).at)];
    const values = points.flatMap((point) => lines.map(([, value]) => value(point) ?? 0));
    const peak = Math.max(...values);
    const most = peak * 1.1 || 1;
    const x = (point) => ((Date.parse(point.at) - first) / (last - first || 1)) * WIDTH;
    const y = (value) => HEIGHT - 1 - (value / most) * (HEIGHT - 2);
    const near = (point) => Math.abs(x(point) / WIDTH - pointed);
    const shown = pointed === null ? points.at(-1) : points.reduce((a, b) => (near(b) < near(a) ? b : a));
    const paths = lines.map(([, value], index) => {
      let pen = "M";
      const steps = points.map((point) => {
        if (value(point) === null) return (pen = "M"), "";
        // A point between gaps is a dot.
        const step = `${pen}${x(point).toFixed(1)} ${y(value(point)).toFixed(1)}${pen === "M" ? "h0" : ""}`;
        pen = "L";
        return step;
      });
      return shape("path", { d: steps.join(""), "data-line": index });
    });
    if (pointed !== null) paths.push(shape("path", { d: `M${x(shown)} 0V${HEIGHT}`, class: "pointer" }));
    drawing.replaceChildren(...paths);
    const texts = lines.map(([, value]) => (value(shown) === null ? "–" : format(value(shown))));
    names.forEach((it, index) => (it.value.textContent = texts[index]));
    drawing.setAttribute("aria-label", `${title}: ${lines.map(([name], i) => `${name} ${texts[i]}`).join(", ")}`);
    top.textContent = peak ? format(peak) : "\u00a0";
    begin.textContent = clock(points[0].at);
    end.textContent = pointed === null ? "now" : clock(shown.at);
  }
  drawing.addEventListener("pointermove", (event) => {
    const area = drawing.getBoundingClientRect();
    pointed = (event.clientX - area.left) / area.width;
    draw();
  });
  drawing.addEventListener("pointerleave", () => ((pointed = null), draw()));
  return { figure, show: (next) => ((points = next), draw()) };
}
