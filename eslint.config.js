import css from "@eslint/css";
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";

export default defineConfig([
  {
    files: ["**/*.js"],
    extends: [js.configs.recommended],
    languageOptions: { globals: globals.browser },
    rules: {
      "max-len": ["error", 100], // Prettier doesn't wrap comments or strings.
      "no-control-regex": "off", // The console looks for control characters in order to show them.
      "one-var": ["error", "never"],
      "prefer-const": "error",
      eqeqeq: ["error", "smart"],
    },
  },
  {
    files: ["**/*.mjs"],
    extends: [js.configs.recommended],
    languageOptions: { globals: globals.node },
  },
  {
    files: ["**/*.css"],
    language: "css/css",
    extends: [css.configs.recommended],
    rules: {
      "css/no-important": "off", // Responsive utility classes have to override other rules.
      "css/use-baseline": "off", // Older browsers ignore the few cosmetic properties that are new.
    },
  },
]);
