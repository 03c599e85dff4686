// A line-by-line diff of two strings, based on their longest common subsequence.
import { html } from "./html.js";

// Returns a list of [kind, line], where kind is "add", "del", or "" for an unchanged line.
function diffLines(a, b) {
  // common[i][j] is the length of the longest common subsequence of a.slice(i) and b.slice(j).
  const common = Array.from({ length: a.length + 1 }, () => Array(b.length + 1).fill(0));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] =
        a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    if (i < a.length && a[i] === b[j]) {
      lines.push(["", a[i++]]);
      j++;
    } else if (j >= b.length || (i < a.length && common[i + 1][j] >= common[i][j + 1])) {
      lines.push(["del", a[i++]]);
    } else {
      lines.push(["add", b[j++]]);
    }
  }
  return lines;
}

function DiffLine({ kind, line }) {
  const sign = { add: "+ ", del: "- " }[kind] ?? "  ";
  const label =
    kind &&
    html`
      <span class="sr">${kind === "add" ? "added: " : "removed: "}</span>
    `;
  return html`
    <div class=${kind}>
      <span aria-hidden="true">${sign}</span>
      ${label}${line}
    </div>
  `;
}

export function Diff({ before, after }) {
  const lines = diffLines(before.split("\n"), after.split("\n"));
  return html`
    <div class="diff" role="group" aria-label="Diff">
      ${lines.map(
        ([kind, line]) => html`
          <${DiffLine} kind=${kind} line=${line} />
        `,
      )}
    </div>
  `;
}
