import js from "@eslint/js";

export default [
  js.configs.recommended,
  {
    rules: {
      // tsc reports undefined names, and knows the browser's globals.
      "no-undef": "off",
      eqeqeq: "error",
      "prefer-const": "error",
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property, message: "Keys and errors must stay text." })),
      ],
    },
  },
];
