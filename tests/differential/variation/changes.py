"""Chooses the next trial: one change to the present situation."""

from process import Conditions

from variation import disturbances, flags
from variation.situation import CHECKOUTS, CLEAN, CLONE, HOMES, INCREMENTAL, Situation, Step, Trial

# The kinds of change, each a method of `Changes`, and how often they are chosen.
WEIGHTS = {
    "variable": 20, "flag": 20, "checkout": 16, "option": 9, "source": 6, "home": 5,
    "disturbance": 7, "limit": 4, "descriptor": 4, "streams": 2, "file_time": 2, "compiler": 2,
    "nothing": 3,
}


class Changes:
    def __init__(self, project, chance):
        self.project = project
        self.chance = chance
        self.counter = 0

    def first(self):
        """The situation in which a series starts."""
        compiler = self.chance.choice(self.project.compilers)
        usual = self.project.usual_flags
        chosen = {it: self.chance.choice(usual[it]) for it in usual if self.chance.random() < 0.5}
        return Situation(compiler, flags=chosen, route=self.chance.choice(["file", "variable"]))

    def next(self, now):
        """The kind of a change, and its trial."""
        while True:
            [kind] = self.chance.choices(list(WEIGHTS), list(WEIGHTS.values()))
            if trial := getattr(self, kind)(now):
                return kind, trial

    def variable(self, now):
        if self.chance.random() < 0.45:
            name, values = self.chance.choice(self.project.read_by_code), ["1", "vi", "long-value"]
        else:
            table = self.chance.choice([flags.VARIABLES, *[self.project.variables] * 2])
            name, values = self.chance.choice(sorted(table.items()))
        value = self.other([*values, None], now.variables.get(name))
        return self.single(f"{name}={value}", now.setting("variables", name, value))

    def flag(self, now):
        if self.chance.random() < 0.15:
            route = self.other(self.project.routes, now.route)
            return self.single(f"flags by {route}", now.but(route=route))
        groups = self.project.groups | {"own": flags.OWN[now.compiler]}
        group = self.chance.choice(sorted(groups))
        old = now.flags.get(group)
        new = None if old and self.chance.random() < 0.3 else self.other(groups[group], old)
        changed = now.setting("flags", group, new)
        if self.chance.random() < 0.7:
            return self.single(f"{new} instead of {old}", changed)
        # Many a flag shows its effect only in another checkout.
        moved = changed.but(checkout=self.other(CHECKOUTS, now.checkout))
        steps = [Step(changed, CLEAN), self.step(moved)]
        return Trial(f"{new} instead of {old}, then in {moved.checkout}", steps)

    def checkout(self, now):
        checkout = self.other(CHECKOUTS, now.checkout)
        return self.single(checkout, now.but(checkout=checkout))

    def home(self, now):
        home = self.other(HOMES, now.home)
        return self.single(home, now.but(home=home))

    def compiler(self, now):
        if len(set(self.project.compilers)) == 1:
            return None
        compiler = self.other(self.project.compilers, now.compiler)
        return self.single(compiler, now.but(compiler=compiler).setting("flags", "own", None))

    def option(self, now):
        runner = self.project.runner
        if runner in flags.TIME_LIMITS and self.chance.random() < 0.5:
            if self.chance.random() < 0.6:
                unlimited, options = flags.TIME_LIMITS[runner]
                before = now.but(behaviour="slow", options=unlimited)
            else:
                retries = self.chance.choice(flags.RETRIES[runner])
                before = now.but(behaviour="flaky", options=retries)
                options = self.chance.choice(["", retries])
            steps = [Step(before, INCREMENTAL), self.step(before.but(options=options))]
            return Trial(f"{options!r} for a {before.behaviour} test", steps, lasts=False)
        options = self.other([*flags.OPTIONS[runner], ""], now.options)
        # Some options keep the tool from running anything, and the next trials from showing much.
        lasts = options not in ("-n", "-N", "-B", "-i", "-- --list", "-- --skip first")
        return Trial(repr(options), [self.step(now.but(options=options))], lasts)

    def source(self, now):
        name = self.chance.choice(["main", "header", "library", "extra", "behaviour"])
        if name == "behaviour":
            # A failure is replayed from its third occurrence on.
            failing = now.but(behaviour="fails")
            steps = [Step(failing, self.chance.choice([INCREMENTAL, CLEAN])) for _ in range(2)]
            return Trial("the test fails", [*steps, self.step(failing)], lasts=False)
        number = self.other([0, 1, 2], now.edits.get(name, 0))
        return self.single(f"{name} holds {number}", now.setting("edits", name, number))

    def nothing(self, now):
        return self.single("the same again", now)

    def streams(self, now):
        conditions = self.chance.choice([
            Conditions(stdout="merged"), Conditions(stdout="file"), Conditions(umask=0o077),
            Conditions(stdin="file", data="abc"), Conditions(stdin="pipe", data="abc"),
        ])
        return Trial(str(conditions), [self.step(now.but(conditions=conditions))], lasts=False)

    def descriptor(self, now):
        line = self.chance.choice(["exec 9>report", "exec 9>>report", "exec 9>&1", "exec 9>&2"])
        side = self.chance.choice(["inside", "outside"])
        changed = now.but(**{side: line})
        steps = [self.step(changed), self.step(changed)]
        return Trial(f"{line} {side} the command", steps, lasts=False)

    def limit(self, now):
        # Limits are documented as not tracked, so the whole has to miss.
        line = f"ulimit {self.chance.choice(flags.LIMITS)}"
        side = self.chance.choice(["inside", "outside"])
        behaviour = self.chance.choice(["talks", "talks", "passes"])
        changed = self.missing(now.but(behaviour=behaviour, **{side: line}))
        return Trial(f"{line} {side} the command", [Step(changed, self.start())], lasts=False)

    def file_time(self, now):
        """`__TIMESTAMP__` stands for the time macros: it is the time of the source, so the bare
        command can repeat it. The times of files are not tracked, so the whole has to miss."""
        if now.compiler == "rustc":
            return None
        stamped = now.setting("flags", "macros", "-DPLACE=__TIMESTAMP__")
        steps = [Step(self.missing(stamped), CLONE) for _ in range(2)]
        return Trial("a clone of another time, with __TIMESTAMP__", steps, lasts=False)

    def disturbance(self, now):
        if self.project.preparation:
            return None
        kind = self.chance.choice(disturbances.KINDS)
        # New sources, so that the jobs really run and reach the gates.
        self.counter += 1
        new = now.but(edits=now.edits | dict.fromkeys(["main", "header"], 100 + self.counter))
        new = new.but(has_gates=True)
        after = new.but(checkout=self.chance.choice([now.checkout, *CHECKOUTS[:2]]))
        if self.chance.random() < 0.4:
            after = self.missing(after)
        return Trial(kind, [Step(new, CLEAN, kind), Step(after, CLONE)], lasts=False)

    def single(self, description, situation):
        return Trial(description, [self.step(situation)])

    def step(self, situation):
        if self.chance.random() < 0.4:
            situation = self.missing(situation)
        return Step(situation, self.start())

    def start(self):
        return self.chance.choice([INCREMENTAL, INCREMENTAL, CLEAN, CLEAN, CLEAN, CLONE, CLONE])

    def missing(self, situation):
        """A situation in which only parts can hit."""
        self.counter += 1
        return situation.but(comment=self.counter)

    def other(self, values, present):
        return self.chance.choice([it for it in values if it != present])
