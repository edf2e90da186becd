"""Acknowledgements and partitions, without a broker."""

import math
import random
import unittest

from postrider._broker.acknowledgements import LONGEST_WAIT, Acknowledgements
from postrider._broker.partitions import Partitions


class Grouping(unittest.TestCase):
    def test_exactly_the_settled_deliveries_are_acknowledged(self) -> None:
        for seed in range(200):
            chance, acknowledgements = random.Random(seed), Acknowledgements(8, 100)
            unacknowledged: set[int] = set()
            running: list[int] = []
            for tag in range(1, 100):
                acknowledgements.deliver(tag, chance.choice("ab"))
                unacknowledged.add(tag)
                running.append(tag)
                while running and chance.random() < 0.55:
                    acknowledgements.settle(running.pop(chance.randrange(len(running))), tag / 20)
                if acknowledgements.due <= tag / 20:
                    for last, multiple in acknowledgements.take():
                        unacknowledged.remove(last)  # RabbitMQ closes the channel for an unknown tag.
                        unacknowledged -= set(range(last if multiple else 0))
                    self.assertEqual(unacknowledged, set(running), f"seed {seed}")

    def test_a_group_is_due_at_half_the_prefetch_or_when_the_workers_need_it(self) -> None:
        for prefetch, spare, size in ((1, 0, 1), (3, 2, 1), (32, 31, 16), (32, 4, 5), (16, -16, 1)):
            acknowledgements = Acknowledgements(prefetch, spare)
            for tag in range(1, size + 1):
                self.assertEqual(acknowledgements.due, math.inf if tag == 1 else LONGEST_WAIT)
                acknowledgements.deliver(tag, "a")
                acknowledgements.settle(tag, (tag - 1) / 1000)
            self.assertEqual(acknowledgements.due, (size - 1) / 1000)
            self.assertEqual(acknowledgements.take(), [(size, size > 1)])
            self.assertEqual(acknowledgements.take(), [])


class Partitioning(unittest.TestCase):
    def test_each_partition_has_its_own_rank_and_a_share_of_the_prefetch(self) -> None:
        partitions = Partitions("billing", 3, defers=True)
        self.assertEqual(list(partitions.subscriptions), ["billing.0", "billing.1", "billing.2"])
        self.assertEqual({it["x-priority"] // 1000 for it in partitions.subscriptions.values()}, {0, 1, 2})
        self.assertEqual([partitions.share_of(it) for it in (1, 32)], [4, 11])

    def test_bad_settings_fail_at_once(self) -> None:
        self.assertRaisesRegex(ValueError, "at least 1", Partitions, "billing", 0, True)
        self.assertRaisesRegex(ValueError, "requires retry_for", Partitions, "billing", 2, False)
