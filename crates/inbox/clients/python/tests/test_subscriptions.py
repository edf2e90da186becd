"""Acknowledgements, partitions and the end of a subscription, without a broker."""

import math
import random
import socket
import unittest
import warnings

from pika.exceptions import AMQPConnectionError

from postrider import Message
from postrider._broker.acknowledgements import LONGEST_WAIT, Acknowledgements
from postrider._broker.partitions import Partitions
from postrider._broker.subscription import Queue
from postrider._handling.job import Job
from postrider._handling.policy import Step
from postrider._handling.scheduler import Scheduler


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
        partitions = Partitions("billing", 3)
        self.assertEqual(list(partitions.subscriptions), ["billing.0", "billing.1", "billing.2"])
        self.assertEqual({it["x-priority"] // 1000 for it in partitions.subscriptions.values()}, {0, 1, 2})
        self.assertEqual([partitions.share_of(it) for it in (1, 32)], [4, 11])

    def test_bad_settings_fail_at_once(self) -> None:
        self.assertRaisesRegex(ValueError, "at least 1", Partitions, "billing", 0)


def delivery(message_id: str, aggregate: str) -> Job:
    return Job(Message(message_id, b"", headers={"aggregate_type": "order", "aggregate_id": aggregate}))


class Resubscribing(unittest.TestCase):
    def setUp(self) -> None:
        self.scheduler, self.slow = Scheduler(8, 1, 0, None), delivery("slow", "a")
        self.scheduler.add(self.slow)
        self.scheduler.add(delivery("next", "a"))
        self.assertEqual(self.scheduler.take(), [self.slow])
        self.scheduler.end_subscription()

    def test_a_running_call_holds_up_only_its_redelivery_and_the_successors(self) -> None:
        self.assertTrue(self.scheduler.can_subscribe)
        copy, other = delivery("slow", "a"), delivery("other", "b")
        for job in (copy, delivery("next", "a"), other):
            self.scheduler.add(job)
        self.assertEqual([self.scheduler.take(), self.scheduler.take()], [[other], math.inf])
        self.slow.step = Step("acknowledge")
        self.assertEqual(self.scheduler.give_back([self.slow]), [], "its delivery tag is void")
        self.assertEqual(self.scheduler.take(), [copy])

    def test_it_holds_up_nothing_if_another_process_has_its_redelivery(self) -> None:
        self.scheduler.add(later := delivery("later", "a"))
        self.assertEqual(self.scheduler.take(), [later])

    def test_a_problem_keeps_the_loop_from_subscribing_until_an_attempt_gets_past_it(self) -> None:
        self.slow.step = Step("wait", problem="database")
        self.scheduler.give_back([self.slow])
        self.assertFalse(self.scheduler.can_subscribe)
        self.slow.running, self.slow.started = True, -math.inf
        self.assertTrue(self.scheduler.can_subscribe)
        self.slow.step = Step("store", problem="full")
        self.assertFalse(self.scheduler.can_subscribe)


class Connecting(unittest.TestCase):
    def test_a_deprecation_in_pika_is_no_error(self) -> None:
        with socket.socket() as refusing, warnings.catch_warnings():
            warnings.simplefilter("error")
            refusing.bind(("127.0.0.1", 0))
            url = f"amqp://127.0.0.1:{refusing.getsockname()[1]}"
            self.assertRaises(AMQPConnectionError, Queue(url, "q", 1, Partitions("q", None)).connect)
