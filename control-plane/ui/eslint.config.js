// Besides the usual rules, these ban every way of turning a string into markup or code.

import js from "@eslint/js";

const MARKUP = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "createContextualFragment", "srcdoc"];

export default [
  js.configs.recommended,
  {
    rules: {
      // tsc knows the globals.
      "no-undef": "off",
      eqeqeq: "error",
      "no-eval": "error",
      "no-new-func": "error",
      "no-shadow": "error",
      "no-var": "error",
      "prefer-const": "error",
      "no-restricted-globals": ["error", "DOMParser", "event", "name", "status"],
      "no-restricted-properties": [
        "error",
        { object: "document", property: "write" },
        ...MARKUP.map((property) => ({ property, message: "Cluster text must stay text: use h()." })),
      ],
    },
  },
];
