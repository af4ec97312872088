const express = require("express");

module.exports = function createApp() {
  const notes = [];
  const app = express().use(express.json());
  app.post("/notes", (request, response) => {
    response.status(201).json({ id: notes.push(request.body) - 1 });
  });
  app.get("/notes/:id", (request, response) => {
    const note = notes[request.params.id];
    if (note === undefined) response.sendStatus(404);
    else response.json(note);
  });
  return app;
};
