using System.Data.Common;

namespace Postrider;

/// <summary>
/// Asks PostgreSQL whether a transaction was committed. A ticket names the transaction and the run of the server. The
/// libraries of all languages send the same statements, which are in crates/inbox/tests/commits.json.
/// </summary>
internal static class Proof
{
    // Another server, or the same one after a crash, can give the id to another transaction. The crash of a single
    // process keeps the start time, but resets the statistics. Before version 15, reading those is slow.
    private const string ServerRun = "concat(extract(epoch from pg_postmaster_start_time()), '/',"
        + " case when current_setting('server_version_num')::integer >= 150000"
        + " then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)";

    private const string Ticket = $"select concat((select 1), '@', concat(pg_current_xact_id(), ' ', {ServerRun}))";

    private const string Question = $"select case when split_part(ticket, ' ', 2) <> {ServerRun} then 'unknown'"
        + " when split_part(ticket, ' ', 1) = pg_current_xact_id_if_assigned()::text then 'nested'"
        + " else pg_xact_status(split_part(ticket, ' ', 1)::xid8) end"
        + " from (select $1::text as ticket) as asked";

    /// <summary>Commits, and throws unless the server confirms that.</summary>
    internal static async Task CommitAsync(
        DbTransaction transaction, Func<CancellationToken, Task> commit, CancellationToken cancellation)
    {
        var connection = Sql.ConnectionOf(transaction);
        var answer = await Sql.ScalarAsync(transaction, Ticket, [], cancellation).ConfigureAwait(false);
        await commit(cancellation).ConfigureAwait(false);
        // A test's mock returns no ticket.
        if ((answer as string)?.Split('@') is not [_, var ticket]) return;

        // The transaction keeps a pooler from changing the server in the middle of the question.
        using var asking = await connection.BeginTransactionAsync(cancellation).ConfigureAwait(false);
        var status = await Sql.ScalarAsync(asking, Question, [ticket], cancellation).ConfigureAwait(false);
        await asking.CommitAsync(cancellation).ConfigureAwait(false);
        if (status is "committed" or "nested") return;
        throw new InvalidOperationException(status is "aborted"
            ? "PostgreSQL rolled the transaction back instead of committing it. Look for code that ignores an SQL"
                + " error, or rolls back, just before the commit."
            : "Cannot tell whether the transaction was committed. Claim the message again.");
    }
}
