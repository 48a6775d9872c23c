// Writes a CommonJS copy of the package to commonjs/. npm runs this when it packs or installs this folder.
//
// It needs no compiler, so that the package installs from a clone without a registry. It converts only the forms of
// `import` and `export` that the source uses, and fails on any other.

import { copyFileSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { Script } from "node:vm";

function toCommonJs(source) {
  const names = [];
  const body = source
    .replace(/^import (?:\* as )?(\{[^}]*\}|\w+) from ("[^"]+");/gm, "const $1 = require($2);")
    .replace(/await import\(/g, "require(")
    .replace(/^export \{([^}]*)\} from ("[^"]+");/gm, (_, list, path) => {
      names.push(...list.match(/\w+/g));
      return `const {${list}} = require(${path});`;
    })
    .replace(/^export ((?:async )?(?:function\*?|class|const) (\w+))/gm, (_, declaration, name) => {
      names.push(name);
      return declaration;
    });
  const converted = `"use strict";${body}module.exports = { ${names.join(", ")} };\n`;
  // This throws a SyntaxError if an `import` or `export` remains.
  new Script(converted);
  return converted;
}

rmSync("commonjs", { recursive: true, force: true });
mkdirSync("commonjs/src", { recursive: true });
for (const path of ["index.js", ...readdirSync("src").map((name) => `src/${name}`)]) {
  if (path.endsWith(".js")) writeFileSync(`commonjs/${path}`, toCommonJs(readFileSync(path, "utf8")));
}
copyFileSync("index.d.ts", "commonjs/index.d.ts");
const { browser } = JSON.parse(readFileSync("package.json", "utf8"));
writeFileSync("commonjs/package.json", JSON.stringify({ type: "commonjs", browser }));
