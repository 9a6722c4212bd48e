"""Draws a story from a seed: a world, an accident, its aftermath, and the administrator's first command.

This module does no I/O, so a story depends on its seed alone. Every story is fair: the scope of the first command covers
the accident, and the history or the backup still holds each lost object.
"""

import random
from dataclasses import dataclass, field

# The chance of each part of the world.
PARTS = {
    "web": 0.5,
    "database": 0.35,
    "files": 0.3,
    "access": 0.4,
    "tenant": 0.15,
    "widgets": 0.15,
    "helm": 0.12,
    "finalizer": 0.3,
    "job": 0.15,
    "pod": 0.08,
}


@dataclass(frozen=True)
class Accident:
    weight: int
    needs: str
    scopes: str
    # The events that concern the objects of this accident. A story has at most one.
    events: str = ""


ANY_EVENT = "gitops gitops gitops-namespace rotation new-key upgrade address-taken port-taken volume-taken"
ACCIDENTS = {
    "namespace": Accident(16, "", "namespace namespace key registry", f"{ANY_EVENT} terminating terminating terminating"),
    "namespaces": Accident(9, "", "namespace registry", "gitops gitops-namespace terminating"),
    "manifest-namespace-last": Accident(10, "", "namespace namespace key registry", ANY_EVENT),
    "manifest": Accident(7, "", "namespace registry", "gitops upgrade address-taken volume-taken"),
    "crd": Accident(8, "widgets", "key key registry", "gitops"),
    "database": Accident(12, "database", "key key namespace registry", "gitops"),
    "deployment": Accident(4, "web", "key namespace kind", "gitops"),
    "tenant": Accident(5, "tenant", "key namespace registry"),
    "helm-uninstall": Accident(8, "helm", "namespace namespace registry"),
    "claim-in-use": Accident(4, "files", "key namespace"),
    "volume-in-use": Accident(2, "files", "key"),
    "claim": Accident(6, "files", "key namespace kind", "gitops gitops gitops volume-taken"),
    "secrets": Accident(6, "", "kind namespace", "rotation rotation new-key gitops"),
    "widgets": Accident(3, "widgets", "kind namespace", "upgrade"),
    "service": Accident(3, "web", "key kind namespace", "address-taken port-taken"),
}
EVENT_NEEDS = {
    "upgrade": "widgets",
    "address-taken": "web",
    "port-taken": "web",
    "volume-taken": "files",
    "terminating": "finalizer",
}


@dataclass
class Story:
    seed: int
    accident: str
    event: str = ""
    parts: list[str] = field(default_factory=list)
    namespaces: int = 1
    secrets: int = 2
    replicas: int = 1
    reclaim: str = "Retain"
    cascade: str = "Background"
    encrypted: bool = False
    widget_owns: bool = False
    rollout: bool = False
    form: str = "guess"
    scope: str = "namespace"
    source: str = "history"
    compaction: str = ""
    compaction_after_save: bool = False
    earlier_deletion: bool = False
    later_deletion: bool = False
    routine: str = ""
    pause: bool = False
    later_writes: bool = False

    def __str__(self) -> str:
        shown = vars(self) | {"parts": ",".join(self.parts), "seed": None}
        return " ".join(name if value is True else f"{name}={value}" for name, value in shown.items() if value)


class Dice(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def word(self, words: str) -> str:
        return self.choice(words.split() or [""])


def draw(seed: int, released_only: bool) -> Story:
    """Draws a story. With `released_only`, the first command is one that release 0.4 knows."""
    dice = Dice(seed)
    (accident,) = dice.choices(list(ACCIDENTS), [each.weight for each in ACCIDENTS.values()])
    story = Story(seed, accident)
    if dice.chance(0.55):
        story.event = dice.word(ACCIDENTS[accident].events)
    draw_world(dice, story)
    draw_command(dice, story, released_only)
    draw_surroundings(dice, story)
    story.rollout = "web" in story.parts and dice.chance(0.2)
    story.compaction_after_save = dice.chance(0.5)
    return story


def draw_world(dice: Dice, story: Story) -> None:
    needed = (ACCIDENTS[story.accident].needs, EVENT_NEEDS.get(story.event))
    story.parts = [part for part, chance in PARTS.items() if dice.chance(chance) or part in needed]
    story.replicas = dice.randint(1, 3)
    story.encrypted = dice.chance(0.4) or story.event in ("rotation", "new-key")
    story.widget_owns = story.accident == "crd" and dice.chance(0.5)
    if story.accident == "namespaces":
        story.namespaces = dice.choice([2, 2, 3, 5])
    if story.accident in ("secrets", "namespace", "manifest"):
        (story.secrets,) = dice.choices([2, 150, 1100], [75, 19, 6])
    if story.accident in ("database", "deployment", "tenant"):
        story.cascade = dice.word("Background Background Background Foreground Foreground Orphan")
    if dice.chance(0.7 if story.accident == "claim-in-use" else 0.15) and story.event != "volume-taken":
        story.reclaim = "Delete"


def draw_command(dice: Dice, story: Story, released_only: bool) -> None:
    story.scope = dice.word(ACCIDENTS[story.accident].scopes)
    if story.cascade == "Orphan":
        story.scope = "key"
        story.event = ""
    story.source = dice.word("history history history history archive archive archive snapshot")
    story.form = "since" if dice.chance(0.5) and not released_only else "guess"
    by_archive = dice.chance(0.5) and story.source == "archive"
    if dice.chance(0.5 if story.accident == "claim" else 0.1):
        story.form = "revert"
    elif by_archive and story.form == "since":
        story.form = "since-time"
    elif by_archive and story.scope == "registry":
        story.form = "burst"


def draw_surroundings(dice: Dice, story: Story) -> None:
    story.earlier_deletion = dice.chance(0.5)
    story.later_writes = dice.chance(0.5)
    if story.source != "history" and dice.chance(0.7):
        story.compaction = dice.word("after amid") if story.source == "archive" else "after"
    # An earlier snapshot cannot show when or why an object was deleted.
    if story.source == "snapshot":
        return
    if dice.chance(0.4):
        story.routine = dice.word("before after")
    # Without the administrator's times, no tool can tell a second wave of the accident from a deliberate deletion.
    if story.form.startswith("since"):
        story.pause = dice.chance(0.4)
        story.later_deletion = dice.chance(0.3) and story.event != "terminating" and story.compaction != "amid"
