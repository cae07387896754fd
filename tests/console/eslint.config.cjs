// ESLint's recommended rules, for the console's scripts. run.py sets NODE_PATH to where the packages are.
module.exports = [require("@eslint/js").configs.recommended, { languageOptions: { globals: require("globals").browser } }];
