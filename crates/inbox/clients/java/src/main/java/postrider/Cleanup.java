package postrider;

import java.util.List;

/** Keeps a fault of a cleanup from replacing an earlier error, and from skipping the remaining steps. */
final class Cleanup {
    interface Step<E extends Exception> {
        void run() throws E;
    }

    private Cleanup() {}

    /** Runs every step. Throws the first error, with the later ones as its suppressed exceptions. */
    static <E extends Exception> void runAll(List<Step<E>> steps) throws E {
        for (int i = 0; i < steps.size(); i++) {
            try {
                steps.get(i).run();
            } catch (Throwable error) {
                steps.subList(i + 1, steps.size()).forEach(step -> after(error, step::run));
                throw error;
            }
        }
    }

    /** Runs a step that follows an error. Whatever the step throws becomes a suppressed exception of that error. */
    static void after(Throwable error, Step<Exception> step) {
        try {
            step.run();
        } catch (Throwable fault) {
            if (fault != error) {
                error.addSuppressed(Callbacks.readable(fault));
            }
        }
    }
}
