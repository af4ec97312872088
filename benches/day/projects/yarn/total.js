const ms = require("ms");

module.exports = (spans) => spans.reduce((sum, span) => sum + ms(span), 0);
