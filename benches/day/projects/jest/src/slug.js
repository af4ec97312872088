exports.words = (text) => text.toLowerCase().match(/[a-z0-9]+/g) ?? [];
exports.slug = (text) => exports.words(text).join("-");
