// Grouped acknowledgements, against a model of the broker. It needs no server.

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { test } from 'node:test';
import { Acknowledgements } from '../dist/broker/acknowledgements.js';
import { Subscription } from '../dist/broker/subscription.js';

/** @returns {(limit: number) => number} */
function seeded(/** @type {number} */ seed) {
  let state = seed;
  return (limit) => {
    state = (state * 48271) % (2 ** 31 - 1);
    return state % limit;
  };
}

test('exactly the finished deliveries are acknowledged, by half of the prefetch', () => {
  for (let seed = 1; seed <= 200; seed++) {
    const random = seeded(seed);
    const prefetch = 1 + random(16);
    const group = new Acknowledgements(prefetch);
    let broker = [];
    for (let tag = 1; tag <= 300; tag++) {
      const name = `${random(3)}`;
      const held = broker.filter((it) => it.name === name);
      const open = held.filter((it) => !it.finished);
      let urgent = false;
      if (held.length < prefetch && random(2)) {
        broker.push({ tag, name, finished: false });
        group.deliver(tag, name);
      } else if (open.length > 0) {
        const delivery = Object.assign(open[random(open.length)], { finished: true });
        urgent = group.settle(delivery.tag);
        assert.equal(urgent, held.length - open.length + 1 >= prefetch >> 1, `seed ${seed}`);
      }
      if (!urgent && random(20)) continue;
      const unfinished = broker.filter((it) => !it.finished);
      for (const [sent, multiple] of group.drain()) {
        assert.ok(
          broker.some((it) => it.tag === sent),
          `seed ${seed}: unknown tag`,
        );
        broker = broker.filter((it) => (multiple ? it.tag > sent : it.tag !== sent));
      }
      assert.deepEqual(broker, unfinished, `seed ${seed}`);
    }
  }
});

test('a run is sent as one frame after a while, and the rest at the close', async () => {
  const sent = [];
  const deliveries = [1, 2, 3, 4].map((deliveryTag) => ({ fields: { deliveryTag, consumerTag: 'c' } }));
  const channel = Object.assign(new EventEmitter(), {
    prefetch() {},
    consume: (_, deliver) => deliveries.forEach(deliver),
    ack: ({ fields }, multiple) => channel.emit('ack', sent.push(`${fields.deliveryTag} ${multiple}`)),
    close: async () => sent.push('close'),
  });
  const subscription = new Subscription(channel, 32);
  await subscription.start([['q', {}]], () => {});
  subscription.acknowledge(deliveries.slice(0, 2));
  assert.deepEqual(sent, []);
  await once(channel, 'ack');
  subscription.acknowledge(deliveries.slice(3));
  await subscription.close();
  assert.deepEqual(sent, ['2 true', '4 false', 'close']);
});
