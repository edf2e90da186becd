package postrider;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import postrider.Consumer.Status;

/**
 * Collects the problems of a consumer. Each has an owner, which keeps trying and clears it when it succeeds. It is
 * thread-safe.
 */
final class Health {
    private static final Status READY = new Status(true, null, "");
    /** Of several problems, the status shows the one that comes first here. */
    private static final List<String> REASONS = List.of("stopped", "database", "broker", "full", "stuck", "starting");
    private static final Pattern PASSWORD = Pattern.compile("(://[^:/@\\s]*:)[^@\\s]*(?=@)|(?i)(password=)[^&\\s]*");

    private final Map<Object, Status> problems = new HashMap<>();
    private volatile Status status = READY;
    private Metrics metrics = Metrics.NONE;
    /** The {@link System#nanoTime} since which the reason has been {@code database} without a break, or null. */
    private Long unableSince;
    private boolean logsReconnections;
    /** Whether a server has been unusable since the consumer was last ready. */
    private boolean hadOutage;

    Status status() {
        return status;
    }

    /** Keeps the metric {@code connected} up to date from now on. */
    synchronized void reportTo(Metrics target) {
        metrics = target;
        metrics.connected(status.ready());
    }

    /** Logs the end of each outage from now on, as a loop does. */
    synchronized void logReconnections() {
        logsReconnections = true;
    }

    synchronized void set(Object owner, String reason, String detail) {
        var line = PASSWORD.matcher(detail).replaceAll("$1$2***").replaceAll("\\s*\\n\\s*", " ");
        problems.put(owner, new Status(false, reason, line));
        update();
    }

    /** Reports a problem with the database that was noticed only after it had lasted for this long. */
    synchronized void setBackdated(Object owner, String detail, Duration lasted) {
        set(owner, "database", detail);
        if (unableFor().compareTo(lasted) < 0) {
            unableSince = System.nanoTime() - lasted.toNanos();
        }
    }

    /** For how long the database has been unusable. */
    synchronized Duration unableFor() {
        return unableSince == null ? Duration.ZERO : Duration.ofNanos(System.nanoTime() - unableSince);
    }

    synchronized void clear(Object owner) {
        if (problems.remove(owner) != null) {
            update();
        }
    }

    private void update() {
        status = problems.values().stream().min(Comparator.comparing(it -> REASONS.indexOf(it.reason()))).orElse(READY);
        if (!"database".equals(status.reason())) {
            unableSince = null;
        } else if (unableSince == null) {
            unableSince = System.nanoTime();
        }
        metrics.connected(status.ready());
        if ("database".equals(status.reason()) || "broker".equals(status.reason())) {
            hadOutage = logsReconnections;
        } else if (hadOutage && status.ready()) {
            hadOutage = false;
            System.getLogger("postrider").log(Level.WARNING, "reconnected, and ready to handle messages");
        }
    }
}
