package postrider;

import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.stream.Stream;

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
        if (name == null) {
            return null;
        }
        var storable = new StringBuilder();
        name.codePoints().forEach(
                it -> storable.appendCodePoint(it == 0 || Character.getType(it) == Character.SURROGATE ? 0xFFFD : it));
        return storable.toString();
    }

    private static Object seqHeader(Inbox inbox, Message message) {
        var header = inbox.checkSequence() ? message.headers().get("aggregate_seq") : null;
        return header != null && message.aggregate() != null ? header : null;
    }

    /** Claims the message, at any isolation level, and returns the verdict. */
    Query query() {
        return call("select " + function() + "?, ?, ?, null, ?, ?, ?, ?"
                + (taken == null ? "" : ", taken => " + taken)
                + ") from set_config('postrider.any_isolation', 'on', true)",
                inbox.consumer(), id, source, aggregate, seq, inbox.startAtOne(), hash);
    }

    /** Prepares the claims of a batch. Each is made only when it is fetched from postrider_claims. */
    static Query declare(List<Claim> claims) {
        var rows = claims.stream().map(claim -> {
            var row = new LinkedHashMap<String, Object>();
            row.put("id", claim.id);
            row.put("aggregate", claim.aggregate);
            row.put("seq", claim.seq == null ? null : claim.seq.toString());
            row.put("hash", HexFormat.of().formatHex(claim.hash));
            return row;
        });
        var first = claims.getFirst();
        return first.call("declare postrider_claims no scroll cursor for"
                + " select " + first.function() + "?, id, ?, null, aggregate, seq, ?, decode(hash, 'hex'))"
                + " from json_to_recordset(?) as message (id text, aggregate text, seq bigint, hash text)"
                // Each claim adds one character to a setting. A rollback to a savepoint undoes both.
                + " where set_config('postrider.claims',"
                + " concat(current_setting('postrider.claims', true), '.'), true) <> ''",
                first.inbox.consumer(), first.source, first.inbox.startAtOne(), Json.write(rows.toList()));
    }

    /**
     * Returns a statement that fails if a handler has undone a claim, by rolling back to a savepoint of an earlier
     * handler. The check passes if a handler has ended the whole transaction, because the guard reports that.
     */
    static String check(int fetched) {
        return "select count(current_setting('postrider: a handler has rolled back the claim of a message'))::text"
                + " from pg_cursors where name = 'postrider_claims'"
                + " and length(current_setting('postrider.claims', true)) <> " + fetched;
    }

    /** The start of the call, up to the argument {@code consumer}. */
    private String function() {
        return origin != null ? "postrider.inbox_claim_from(?, ?, " : "postrider.inbox_claim(";
    }

    /** Puts the arguments of {@link #function} before the others. */
    private Query call(String sql, Object... others) {
        var first = origin != null ? Stream.<Object>of(origin.queue, origin.isSerial) : Stream.empty();
        return new Query(sql, Stream.concat(first, Stream.of(others)).toArray());
    }
}
