package postrider;

import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Lets handlers run side by side, or one of them alone. It is fair, so no handler starts while one is waiting to run
 * alone. Unlike a lock, it lets another thread release the pass of a handler that hangs.
 */
final class Gate {
    private static final int ALL = Integer.MAX_VALUE;

    private final Semaphore permits = new Semaphore(ALL, true);

    /** The permission to run a handler. Releasing it twice has no effect. */
    final class Pass {
        private final AtomicInteger held = new AtomicInteger();

        boolean isHeld() {
            return held.get() > 0;
        }

        void release() {
            permits.release(held.getAndSet(0));
        }
    }

    Pass enter(boolean alone) throws InterruptedException {
        int count = alone ? ALL : 1;
        permits.acquire(count);
        var pass = new Pass();
        pass.held.set(count);
        return pass;
    }
}
