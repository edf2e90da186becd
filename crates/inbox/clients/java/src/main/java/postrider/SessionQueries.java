package postrider;

/** The watchdog's two statements. All libraries use the same text, from crates/inbox/tests/watchdog.json. */
final class SessionQueries {
    /** Returns the state of the session of each transaction, as a JSON object. */
    static final String OBSERVE = """
        select (
            with marked as materialized (
                select pid, objid::bigint as number from pg_locks
                where locktype = 'advisory' and classid = 1886352244 and objsubid = 2)
            select coalesce(json_object_agg(ours.number, coalesce((
                select case
                    when a.wait_event = 'SyncRep' then 'committing'
                    when a.state is null or a.state = 'disabled' then 'unknown'
                    when a.state_change > clock_timestamp() - interval '2 seconds' then 'working'
                    when left(a.state, 4) = 'idle' then 'idle'
                    when a.wait_event_type = 'Client' then 'transferring'
                    else 'working' end
                from pg_stat_activity a left join marked on marked.pid = a.pid and marked.number = ours.number
                where a.datname = current_database() and (marked.pid is not null or a.pid = ours.backend
                    and a.usename = session_user and a.backend_start < now() - make_interval(secs => ours.age - 1))
                order by marked.pid limit 1), 'gone')), '{}')::text
            from json_to_recordset(login.request) as ours (number bigint, backend integer, age float8))
        from (select ?::text::json as request, set_config('role', 'none', true) offset 0) as login""";

    /**
     * Sends the heartbeats, and terminates the abandoned sessions and those of frozen consumers. It returns the number
     * of the latter. Behind a pooler, a later statement could find another client in the same session.
     */
    static final String TERMINATE = """
        with request as materialized (
            select * from json_to_record(?::text::json) as request (live integer[], abandoned integer[])
        ), beat as materialized (
            select live, abandoned,
                array(select pid from unnest(live) as number, postrider.inbox_heartbeat(number) as pid) as silent
            from request
        ), login as materialized (
            select *, set_config('role', 'none', true) as role, set_config('synchronous_commit', 'local', true)
            from beat
        )
        select (
            with doomed as materialized (
                select a.pid, l.objid::bigint <> all (login.abandoned) as is_frozen
                from pg_locks l join pg_stat_activity a on a.pid = l.pid
                where l.locktype = 'advisory' and l.classid = 1886352244 and l.objsubid = 2
                    and a.datname = current_database() and pg_has_role(a.usesysid, 'usage')
                    and a.wait_event_type = 'Client' and l.objid::bigint <> all (login.live)
                    and (l.objid::bigint = any (login.abandoned)
                        or a.pid = any (login.silent) and a.state_change < clock_timestamp() - interval '10 seconds'))
            select count(case when pg_terminate_backend(pid) and is_frozen then 1 end)::text from doomed)
        from login""";

    private SessionQueries() {}
}
