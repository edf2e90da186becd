package postrider;

import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;

/**
 * The arguments of a claim.
 *
 * @param origin null for the application's own claim, which ignores deferred messages
 * @param taken the number of the deferred message that is being retried, or null
 */
record Claim(Inbox inbox, String source, String id, String aggregate, Object seq, byte[] hash, Origin origin,
        Long taken) {
    /**
     * Where a loop or a processor has received the message.
     *
     * @param isSerial whether a retry must not run beside any other call for this queue, in any process
     */
    record Origin(String queue, boolean isSerial) {}

    /** The verdict {@code defer}: the aggregate has deferred messages. */
    static final class MustDefer extends RuntimeException {
        private static final long serialVersionUID = 1;

        MustDefer() {
            super(null, null, true, false);
        }
    }

    /** Throws {@link RejectedException} if the message cannot be claimed. */
    static Claim of(Inbox inbox, Message message, Origin origin) {
        boolean inOrder = origin != null;
        var seq = seqHeader(inbox, message);
        if (seq != null && !(seq instanceof Number)) {
            throw RejectedException.poison("the aggregate_seq header is not an integer");
        }
        if (seq != null && message.aggregate().contains("\0")) {
            throw RejectedException.poison("the aggregate is not valid text");
        }
        if (seq != null && inOrder && validSeq(inbox, message) == null) {
            throw RejectedException.poison(
                    "the aggregate_seq header must be a positive integer, and the aggregate at most 1000 bytes");
        }
        var aggregate = inOrder ? storableAggregate(message) : seq != null ? message.aggregate() : null;
        return new Claim(inbox, inbox.source(), message.validId(), aggregate, seq, message.hash(), origin, null);
    }

    /** The same claim for a retry, which uses the names under which the message was stored. */
    Claim forRetry(Deferrals.Taken head) {
        if (head.defect() != null) {
            throw RejectedException.poison(head.defect());
        }
        return new Claim(inbox, head.source(), head.id(), head.aggregate(), head.seq(), hash, origin, head.number());
    }

    /** The sequence number, or null if the inbox does not check it or cannot accept it. */
    static Long validSeq(Inbox inbox, Message message) {
        if (!(seqHeader(inbox, message) instanceof Number header) || message.aggregate().contains("\0")
                || message.aggregate().getBytes(StandardCharsets.UTF_8).length > 1000) {
            return null;
        }
        try {
            long seq = Long.parseLong(header.toString());
            return seq >= 1 ? seq : null;
        } catch (NumberFormatException fraction) {
            return null;
        }
    }

    /** The aggregate's name with U+FFFD in place of what PostgreSQL cannot store, or null. */
    static String storableAggregate(Message message) {
        var name = message.aggregate();
        if (name == null || isStorable(name)) {
            return name;
        }
        var storable = new StringBuilder();
        name.codePoints().forEach(
                it -> storable.appendCodePoint(it == 0 || Character.getType(it) == Character.SURROGATE ? 0xFFFD : it));
        return storable.toString();
    }

    /** This is a shortcut, so it may refuse a valid pair of surrogates. */
    private static boolean isStorable(String name) {
        for (int i = 0; i < name.length(); i++) {
            if (name.charAt(i) == 0 || Character.isSurrogate(name.charAt(i))) {
                return false;
            }
        }
        return true;
    }

    private static Object seqHeader(Inbox inbox, Message message) {
        var header = inbox.checkSequence() ? message.headers().get("aggregate_seq") : null;
        return header != null && message.aggregate() != null ? header : null;
    }

    /** The application's own claim, which works at any isolation level, and returns the verdict. */
    Query query() {
        return new Query("select postrider.inbox_claim(?, ?, ?, null, ?, ?, ?, ?)"
                + " from set_config('postrider.any_isolation', 'on', true)",
                inbox.consumer(), id, source, aggregate, seq, inbox.startAtOne(), hash);
    }

    /**
     * Prepares the transaction for a handler, and claims the message. It returns the verdict, an at sign and the
     * ticket. The savepoint follows the call, so that a handler's error does not undo the call's settings.
     *
     * @param takesTurn whether to wait for the consumer's other batches that take turns, in any process
     */
    Query guarded(boolean takesTurn, long statementMillis, long idleMillis) {
        return new Query("select postrider.inbox_claim_guarded(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?);"
                + " savepoint postrider_guard",
                origin.queue, origin.isSerial, inbox.consumer(), source, inbox.startAtOne(), id,
                HexFormat.of().formatHex(hash), aggregate, seq, taken, takesTurn, statementMillis, statementMillis,
                idleMillis);
    }

    /**
     * Claims the messages that follow the first of a batch. It returns their verdicts, separated by spaces, and stops
     * before a message that needs a transaction of its own.
     */
    static Query batch(List<Claim> claims) {
        var rows = claims.stream().map(claim -> {
            var row = new LinkedHashMap<String, Object>();
            row.put("id", claim.id);
            row.put("aggregate", claim.aggregate);
            row.put("seq", claim.seq == null ? null : claim.seq.toString());
            row.put("hash", HexFormat.of().formatHex(claim.hash));
            return row;
        });
        var first = claims.getFirst();
        return new Query("select postrider.inbox_claim_batch(?, ?, ?, ?, ?, ?)", first.origin.queue,
                first.origin.isSerial, first.inbox.consumer(), first.source, first.inbox.startAtOne(),
                Json.write(rows.toList()));
    }
}
