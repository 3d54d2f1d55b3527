/** Rectangles whose areas are in the ratio of sizes, as square as possible (Bruls, Huizing and van Wijk, "Squarified Treemaps", 2000). */

/**
 * Return a rectangle `{x, y, width, height}` for each size. Together they fill `width` and `height`.
 * @param {number[]} sizes above 0, the largest first
 */
export function squarify(sizes, width, height) {
  const sum = (numbers) => numbers.reduce((total, one) => total + one, 0);
  const scale = (width * height) / sum(sizes);
  const areas = sizes.map((size) => size * scale);
  const rectangles = [];
  let [x, y] = [0, 0];
  while (areas.length) {
    // A strip lies along the shorter side of what is left, and grows while its worst rectangle gets squarer.
    const isColumn = width - x >= height - y;
    const side = isColumn ? height - y : width - x;
    const worst = (strip) => Math.max(...strip.map((area) => Math.abs(Math.log((area * side ** 2) / sum(strip) ** 2))));
    const strip = [areas.shift()];
    while (areas.length && worst([...strip, areas[0]]) <= worst(strip)) strip.push(areas.shift());
    const thickness = sum(strip) / side;
    let along = 0;
    for (const area of strip) {
      const length = area / thickness;
      rectangles.push(isColumn ? { x, y: y + along, width: thickness, height: length } : { x: x + along, y, width: length, height: thickness });
      along += length;
    }
    if (isColumn) x += thickness;
    else y += thickness;
  }
  return rectangles;
}
