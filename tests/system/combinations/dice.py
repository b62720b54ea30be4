"""Random choices that stay the same when other steps are removed from a plan."""

import hashlib
import random


class Dice(random.Random):
    def __init__(self, source):
        super().__init__(source)
        self._source = source

    def about(self, subject):
        """Returns dice for one subject. They do not depend on how often these have been thrown."""
        return Dice(f"{self._source}/{subject}")

    def chance(self, probability):
        return self.random() < probability

    def pick(self, candidates):
        """Returns one of the named candidates, or None. Removing any other candidate does not change the choice."""
        throw = self.random()
        return min(
            candidates, key=lambda named: hashlib.sha256(f"{throw} {named.name}".encode()).digest(), default=None
        )

    def weighted(self, weights):
        return self.choices(list(weights), list(weights.values()))[0]
