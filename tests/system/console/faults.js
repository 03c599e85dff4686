// Returns the page's layout defects: overlapping or covered text, and content that is too wide.
async () => {
  // After a resize, charts are redrawn in the next frame.
  for (let i = 0; i < 2; i++) await new Promise(requestAnimationFrame);
  const faults = [];
  const texts = [];
  const isClipping = (element) => getComputedStyle(element).overflow !== "visible";
  const { scrollWidth } = document.documentElement;
  if (scrollWidth > innerWidth) faults.push(`the page is ${scrollWidth} pixels wide`);
  const walker = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode;
    const range = document.createRange();
    if (!node.data.trim() || node.parentElement.closest("option, .sr")) continue;
    range.selectNodeContents(node);
    for (const { left, top, right, bottom } of range.getClientRects()) {
      const box = { left, top, right, bottom, node };
      for (let parent = node.parentElement; parent.id !== "main"; parent = parent.parentElement) {
        if (parent.namespaceURI.endsWith("svg") || !isClipping(parent)) continue;
        const outer = parent.getBoundingClientRect();
        box.left = Math.max(box.left, outer.left);
        box.right = Math.min(box.right, outer.right);
        box.top = Math.max(box.top, outer.top);
        box.bottom = Math.min(box.bottom, outer.bottom);
      }
      if (box.right - box.left > 1 && box.bottom - box.top > 1) texts.push(box);
    }
  }
  const overlap = (a, b) =>
    Math.min(
      Math.min(a.right, b.right) - Math.max(a.left, b.left),
      Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top),
    );
  texts.forEach((a, i) =>
    texts.slice(i + 1).forEach((b) => {
      if (a.node !== b.node && overlap(a, b) > 4) faults.push(`${a.node.data} | ${b.node.data}`);
    }),
  );
  for (const bar of document.querySelectorAll(".waterfall .ba")) {
    const covered = texts.filter((text) => overlap(text, bar.getBoundingClientRect()) > 1);
    faults.push(...covered.map(({ node }) => `a bar covers ${node.data}`));
  }
  return faults.slice(0, 5);
};
