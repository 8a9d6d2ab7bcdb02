// Gives the colours of a terminal a contrast of at least 4.5 to 1 to what is behind them, in both themes.

const rgb = (colour) => [colour >> 16, (colour >> 8) & 255, colour & 255];

/** Black, red, green, yellow, blue, magenta, cyan, white, and the same in bright. */
const FIRST = [
  0x000000, 0xcd3131, 0x0dbc79, 0xe5e510, 0x2472c8, 0xbc3fbc, 0x11a8cd, 0xe5e5e5, 0x666666, 0xf14c4c, 0x23d18b, 0xf5f543, 0x3b8eea,
  0xd670d6, 0x29b8db, 0xffffff,
].map(rgb);

// The text of style.css, and the grounds on which lines stand: plain, under the pointer, marked.
const THEMES = [
  [0x1b1f24, 0xffffff, 0xeef2f8, 0xfff1ca],
  [0xe2e6eb, 0x101317, 0x1f2630, 0x392f0d],
].map((theme) => theme.map(rgb));
const READABLE = 4.5;

export function indexed(n) {
  if (n < 16) return FIRST[n];
  if (n >= 232) return Array(3).fill(8 + (n - 232) * 10);
  const level = (part) => (part ? 55 + part * 40 : 0);
  return [level(Math.floor((n - 16) / 36)), level(Math.floor((n - 16) / 6) % 6), level((n - 16) % 6)];
}

export function readable({ colour, ground, inverse, dim }) {
  const [light, dark] = THEMES.map(([plain, ...all]) => {
    const front = colour ?? plain;
    const [text, behind] = inverse ? [ground ?? all[0], front] : [front, ground];
    const grounds = behind ? [behind] : all;
    return { text: fit(dim ? mix(text, grounds[0], 0.3) : text, grounds), behind };
  });
  const both = (a, b) => `light-dark(rgb(${a.join(" ")}), rgb(${b.join(" ")}))`;
  const vars = { color: both(light.text, dark.text) };
  if (light.behind && dark.behind) vars["background-color"] = both(light.behind, dark.behind);
  return vars;
}

/** Moves a colour towards black or white until it can be read on all these grounds. */
function fit(colour, grounds) {
  const worst = (colour) => Math.min(...grounds.map((ground) => contrast(colour, ground)));
  const goal = worst([0, 0, 0]) > worst([255, 255, 255]) ? [0, 0, 0] : [255, 255, 255];
  let found = colour;
  for (let step = 1; step <= 20 && worst(found) < READABLE; step++) found = mix(colour, goal, step / 20);
  return found;
}

const mix = (from, to, share) => from.map((part, n) => Math.round(part + (to[n] - part) * share));

/** The contrast ratio of WCAG. */
function contrast(one, other) {
  const [darker, lighter] = [luminance(one), luminance(other)].toSorted((a, b) => a - b);
  return (lighter + 0.05) / (darker + 0.05);
}

function luminance(colour) {
  const [red, green, blue] = colour.map((part) => (part <= 10 ? part / 255 / 12.92 : ((part / 255 + 0.055) / 1.055) ** 2.4));
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
}
