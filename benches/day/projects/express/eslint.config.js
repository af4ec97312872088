module.exports = [{ rules: { eqeqeq: "error", "no-unused-vars": "error" } }];
