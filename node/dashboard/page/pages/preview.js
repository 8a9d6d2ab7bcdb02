// The preview of a PNG or JPEG file that a job has written.
//
// A job's files are untrusted, and the page holds an API key. So the first bytes decide the type, and the file appears only as an <img>
// with a data: URL of that type. SVG and HTML can have scripts, and are never shown.

import { attempt, button, bytes, dialog, el, request, route } from "../lib/all.js";

const MAX_BYTES = 10 * 2 ** 20;
/** A small file can have an image whose pixels would fill the browser's memory. */
const MAX_PIXELS = 50_000_000;
const SIGNATURES = { "image/png": [0x89, 0x50, 0x4e, 0x47, 0x0d, 0x0a, 0x1a, 0x0a], "image/jpeg": [0xff, 0xd8, 0xff] };

/**
 * A button for a file whose name and size promise a preview.
 * @param {Schema<"File">} file @param {string} path the route that downloads files @param {object} query selects the set of files
 */
export function previewButton(file, path, query) {
  const isOffered = file.kind === "file" && /\.(png|jpe?g)$/i.test(file.path) && file.size > 0 && file.size <= MAX_BYTES;
  if (!isOffered) return null;

  const open = async () => {
    const image = await loadImage(path + route.search({ ...query, path: file.path }), file.path);
    const caption = el("p", el("code", file.path), " ", el("small", `${image.naturalWidth} × ${image.naturalHeight}, ${bytes(file.size)}`));
    const close = el("form.actions", { method: "dialog" }, el("button", "Close"));
    dialog(`Preview of ${file.path}`, () => undefined, el("div.preview", caption, image), close);
  };
  return button("Preview", () => attempt(open), { class: "small", "aria-label": `Preview ${file.path}` });
}

/** @param {string} address @param {string} name @returns {Promise<HTMLImageElement>} */
async function loadImage(address, name) {
  // The range also bounds a file of a checkpoint that has grown since it was listed.
  const response = await request("GET", address, { headers: { Range: `bytes=0-${MAX_BYTES}` } });
  const content = new Uint8Array(await response.arrayBuffer());
  if (content.length > MAX_BYTES) throw new Error(`${name} is too large for a preview.`);

  const type = Object.keys(SIGNATURES).find((type) => SIGNATURES[type].every((byte, n) => content[n] === byte));
  if (!type) throw new Error(`${name} is not a PNG or JPEG image.`);

  const reader = new FileReader();
  reader.readAsDataURL(new Blob([content], { type }));
  await loaded(reader, `${name} cannot be read.`);

  // The browser knows the size once the image is loaded, but decodes the pixels only when it is shown.
  const image = el("img", { src: reader.result, alt: name });
  await loaded(image, `${name} is damaged.`);
  if (image.naturalWidth * image.naturalHeight > MAX_PIXELS) throw new Error(`${name} has too many pixels for a preview.`);
  return image;
}

/** @param {EventTarget} target @param {string} problem the message if the target cannot be loaded */
const loaded = (target, problem) =>
  new Promise((resolve, reject) => {
    target.addEventListener("load", resolve);
    target.addEventListener("error", () => reject(new Error(problem)));
  });
