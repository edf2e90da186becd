package postrider;

import java.io.PrintWriter;
import java.io.Writer;
import java.lang.System.Logger.Level;
import java.util.concurrent.ExecutionException;

/** Keeps whatever the application's code throws from ending a loop. */
final class Callbacks {
    private Callbacks() {}

    /** Calls a listener, and only logs its error. */
    static void notify(Job job, String name, Runnable listener) {
        try {
            listener.run();
        } catch (Throwable error) {
            System.getLogger("postrider").log(Level.ERROR, job + ": the " + name + " listener failed",
                    Redaction.of(readable(error)));
        }
    }

    /** Returns the error, or a substitute if its own methods throw, as a faulty {@code getMessage} does. */
    static Throwable readable(Throwable error) {
        try {
            error.printStackTrace(new PrintWriter(Writer.nullWriter()));
            Query.describe(error);
            Query.sqlState(error);
            return error;
        } catch (Throwable unreadable) {
            return new IllegalStateException(error.getClass().getName() + " was thrown, and cannot be printed");
        }
    }

    /** Wraps an {@link Error}, which a commit hook or an adapter can throw. */
    static Exception asException(Throwable thrown) {
        var error = readable(thrown);
        return error instanceof Exception exception ? exception : new ExecutionException(error);
    }
}
