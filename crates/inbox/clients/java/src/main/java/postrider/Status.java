package postrider;

/**
 * Whether a {@link Consumer} is subscribed and able to handle messages.
 *
 * @param reason null when ready, and otherwise starting, broker, database, parking, full or stopped
 * @param detail the server's message without passwords, or empty
 */
public record Status(boolean ready, String reason, String detail) {
    @Override
    public String toString() {
        return ready ? "ready" : reason + ": " + detail;
    }
}
