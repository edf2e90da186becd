-- The inbox: each message handled once, whatever language the consumer is written in. An administrator runs
-- `postrider init --inbox` or `psql -f inbox.sql`, and may run it again. The file does not commit,
-- so a migration tool can run it in its own transaction. It needs PostgreSQL 14 or later, and no extension.
--
-- The consumer logs in as a member of postrider_consumer and runs:
--
--     begin;
--     select postrider.inbox_claim('report-worker', 'E-42', content => decode($1, 'hex'));   -- its first statement
--     ... on 'process': the work, in this transaction; on 'duplicate' or 'stale': nothing ...
--     commit;                                                                 -- then acknowledge
--
-- Called outside a transaction it marks the message as handled before it is.
--
-- The transaction must be READ COMMITTED, unless it has set postrider.any_isolation to on. With that setting, the
-- caller undertakes to repeat the transaction after a serialization failure (40001). The functions are safe at every
-- level, because each decision to hand out work inserts, updates or locks the row that it depends on, and PostgreSQL
-- raises that failure if the row has changed since the transaction's snapshot.
--
-- Errors of our own:
--   PR001  the transaction is not READ COMMITTED, and postrider.any_isolation is not on
--   PR002  the fence is stale: another worker has taken the message over, or it is done
--   PR003  the prune would reach into the duplicate window
--   PR004  an argument is missing or out of its range
--   PR005  a message that is being handled in two phases was claimed in one

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{inbox_claim}';
    list_own_objects constant text := $list$
        select array(
            select 'table ' || oid::regclass from pg_class where relnamespace = to_regnamespace('postrider')
                and relkind in ('r', 'p') and not relispartition and pg_get_userbyid(relowner) = current_user
            union all select 'function ' || oid::regprocedure from pg_proc where pronamespace = to_regnamespace('postrider')
                and prokind = 'f' and pg_get_userbyid(proowner) = current_user) $list$;
    describe_schema constant text := $describe$
        select array(
            select concat(oid, nspacl) from pg_namespace where nspname = 'postrider'
            union all select concat(oid, relacl, array(select attacl::text from pg_attribute where attrelid = c.oid order by attnum))
                from pg_class c where relnamespace = to_regnamespace('postrider')
            union all select concat(pg_get_functiondef(oid), proacl, obj_description(oid, 'pg_proc'))
                from pg_proc where pronamespace = to_regnamespace('postrider') and prokind = 'f'
            order by 1) $describe$;
    usual_timeout constant text := current_setting('lock_timeout');
    usual_checks constant text := current_setting('check_function_bodies');
    schema_before text[];
    schema_after text[];
    existing_owner name;
    own_before text[];
    own_after text[];
    own_object text;
begin for attempt in 1..5 loop declare step text; begin
    perform pg_advisory_xact_lock(hashtextextended('postrider init', 0));
    -- A wait ends before deadlock_timeout, except that the last is long enough for autovacuum to yield. Checking the
    -- body of a function would lock the tables that it uses.
    perform set_config('lock_timeout', case when attempt < 5 then '700ms' else '1500ms' end, true),
        set_config('check_function_bodies', 'off', true);
    execute describe_schema into schema_before;
    execute list_own_objects into own_before;
    select pg_get_userbyid(proowner) into existing_owner from pg_proc
        where pronamespace = to_regnamespace('postrider') and proname = any (owned_like)
        order by array_position(owned_like, proname::text) limit 1;
-- The statements begin here.

create schema if not exists postrider;

-- `completed` becomes true with the commit of the consumer's own transaction (one phase) or with inbox_complete (two
-- phases); only a completed row is a duplicate.
create table if not exists postrider.inbox (
    consumer       text not null,
    source         text not null default '',   -- tells apart senders whose ids could meet
    message_id     text not null,
    content_sha256 bytea,                      -- null: sent without content, no mismatch is seen
    status         text not null check (status in ('received', 'processing', 'completed', 'failed')),
    attempts       integer not null default 1, -- in one phase: those that failed, and the last; in two: begun
    lease_owner    text,                       -- of two phases: who works on it, and until when
    lease_until    timestamptz,
    fence          bigint not null default 0,  -- grows by one each time the work is handed out
    received_at    timestamptz not null default clock_timestamp(),
    completed_at   timestamptz,
    outcome        text,
    last_error     text,
    queue          text,                       -- where a completed message came from; see inbox_claim_from
    primary key (consumer, source, message_id)
);

if exists (select from pg_class c where relnamespace = to_regnamespace('postrider') and relname = 'inbox'
    and not exists (select from pg_attribute where attrelid = c.oid and attname = 'queue')) then
    step := 'columns of the table postrider.inbox';
    -- A claim reads inbox_deferred first, and init alters that table next. Locking it second would deadlock.
    do $$
    begin
        if to_regclass('postrider.inbox_deferred') is not null then
            lock table postrider.inbox_deferred;
        end if;
    end
    $$;
    alter table postrider.inbox add column if not exists queue text;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox';
    comment on table postrider.inbox is 'One row for each message and consumer, by which duplicates are recognized.';
end if;

-- What may be pruned, and when a consumer was active.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_completed') then
    step := 'index postrider.inbox_completed';
    create index if not exists inbox_completed on postrider.inbox
        (consumer, completed_at) where status = 'completed';
end if;

-- What is not completed, for operators.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_open') then
    step := 'index postrider.inbox_open';
    create index if not exists inbox_open on postrider.inbox (received_at) where status <> 'completed';
end if;

create table if not exists postrider.inbox_sequence (
    consumer   text not null,
    source     text not null default '',
    aggregate  text not null,
    last_seq   bigint not null,
    updated_at timestamptz not null default clock_timestamp(),
    primary key (consumer, source, aggregate)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_sequence'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_sequence';
    comment on table postrider.inbox_sequence is 'The last handled sequence number of each aggregate. It is never pruned.';
end if;

-- The sum of the three intervals is the duplicate window: nothing in it is pruned.
create table if not exists postrider.inbox_window (
    consumer     text primary key,
    redelivery   interval not null default '1 day',    -- a message waits in its queue, unacknowledged
    resubmission interval not null default '14 days',  -- somebody sends a parked or dead-lettered one again
    replay       interval not null default '7 days',   -- the sender sends again what it has sent
    check (least(redelivery, resubmission, replay) >= interval '0')
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_window'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_window';
    comment on table postrider.inbox_window is
        'For how long a message can come again, by consumer. A consumer without a row has the defaults.';
end if;

-- The next call continues from here, so it neither computes the horizon again nor reads the index entries of the rows that
-- are already deleted.
create table if not exists postrider.inbox_pruning (
    consumer   text primary key,
    older_than interval not null,
    horizon    timestamptz not null,
    reached    timestamptz not null         -- the completion time of the last deleted row
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_pruning'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_pruning';
    comment on table postrider.inbox_pruning is 'Internal: the consumers that inbox_prune has begun and not finished.';
end if;

-- `postrider consumers apply` writes this table. The commands and the relay of any other outbox, such as a copy for staging,
-- then leave the consumer's rows alone.
create table if not exists postrider.inbox_outbox (
    consumer text not null,
    identity uuid not null,                 -- of the outbox's relay
    relay    text not null,                 -- the names of that relay and of its database, for error messages
    database text not null,
    primary key (consumer, identity)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_outbox'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_outbox';
    comment on table postrider.inbox_outbox is 'Internal: the outboxes that each described consumer serves.';
end if;

-- Every command that uses the inbox reads it. Access still requires USAGE on the schema.
grant select on postrider.inbox_outbox to public;

-- Only the libraries before 0.15.0 use this table; see inbox_heartbeat.
create table if not exists postrider.inbox_suspect (
    id      uuid primary key default gen_random_uuid(),
    process integer not null,
    pid     integer not null,
    vxid    text not null,
    since   timestamptz not null default clock_timestamp()
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_suspect'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_suspect';
    comment on table postrider.inbox_suspect is
        'Internal: transactions that block another process, and whose own process has not been heard from since then.';
end if;

-- Its members can call the functions below and do nothing else.
if not exists (select from pg_roles where rolname = 'postrider_consumer') then
    step := 'role postrider_consumer';
    do $$
    begin
        create role postrider_consumer nologin;
    exception
        when duplicate_object or unique_violation then
            -- Another session has just created the role, but this session's catalog cache may still record it as missing.
            -- PostgreSQL refreshes the cache when it acquires a new lock, which the following call does.
            perform pg_relation_size('pg_auth_members');
    end
    $$;
end if;

grant usage on schema postrider to postrider_consumer;

-- An administrator may freeze a database in order to copy it, for example. The libraries begin their transactions READ
-- WRITE to override a role's default, so PostgreSQL would accept their writes, and they would acknowledge messages whose
-- effects the copy lacks. They treat this error as an outage.
--
-- The catalog is read before pg_settings, because it also shows a freeze behind a role's own default, and the end of a
-- freeze that a pooled session has outlived. A session in which the setting is off is never refused.
create or replace function postrider.inbox_require_writable()
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if current_setting('default_transaction_read_only') = 'off' then
        return;
    end if;
    if coalesce(
        (select split_part(entry, '=', 2)::boolean from pg_db_role_setting s, unnest(s.setconfig) entry
            where s.setrole = 0 and s.setdatabase in (0, (select oid from pg_database where datname = current_database()))
            and starts_with(entry, 'default_transaction_read_only=')
            order by s.setdatabase desc limit 1),
        (select s.source in ('configuration file', 'command line') from pg_settings s
            where s.name = 'default_transaction_read_only'))
    then
        raise exception 'the inbox is read-only, because default_transaction_read_only is on for this database or server'
            using errcode = 'read_only_sql_transaction', hint = format(
                'To let this consumer write nevertheless, run: alter role %I set default_transaction_read_only = off',
                session_user);
    end if;
end
$$;
comment on function postrider.inbox_require_writable is
    'Internal: raises if the database or the server is frozen with default_transaction_read_only.';
revoke execute on function postrider.inbox_require_writable from public;

create or replace function postrider.inbox_check(consumer text, message_id text, source text)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    -- The test saves a call for each message.
    if current_setting('default_transaction_read_only') = 'on' then
        perform postrider.inbox_require_writable();
    end if;
    if current_setting('transaction_isolation') not in ('read committed', 'read uncommitted')
        and current_setting('postrider.any_isolation', true) is distinct from 'on'
    then
        raise exception 'the inbox works in READ COMMITTED only, this transaction is %',
            upper(current_setting('transaction_isolation'))
            using errcode = 'PR001', hint = 'begin it with: begin isolation level read committed; or, if you repeat '
                || 'transactions after a serialization failure, run: set local postrider.any_isolation = on';
    end if;
    if consumer is null or octet_length(consumer) not between 1 and 255 then
        raise exception 'consumer must have 1 to 255 bytes' using errcode = 'PR004';
    end if;
    if message_id is null or octet_length(message_id) not between 1 and 255 then
        raise exception 'message_id must have 1 to 255 bytes' using errcode = 'PR004',
            hint = 'a message without an id cannot be told from another one: park it';
    end if;
    if source is null or octet_length(source) > 255 then
        raise exception 'source must not be null and not exceed 255 bytes' using errcode = 'PR004';
    end if;
end
$$;
comment on function postrider.inbox_check is
    'Internal: raises unless the database is writable, the isolation level is allowed and the arguments identify a message.';
revoke execute on function postrider.inbox_check from public;

create or replace function postrider.inbox_hash(content bytea, content_sha256 bytea)
returns bytea language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if content_sha256 is null then
        return sha256(content);
    end if;
    if content is not null or octet_length(content_sha256) <> 32 then
        raise exception 'content_sha256 must have 32 bytes and come instead of content'
            using errcode = 'PR004';
    end if;
    return content_sha256;
end
$$;
comment on function postrider.inbox_hash is
    'Internal: returns the hash to store, which is that of the content or the one that the caller has computed.';
revoke execute on function postrider.inbox_hash from public;

create or replace function postrider.inbox_one_phase(status text, consumer text, message_id text)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if status = 'processing' then
        raise exception 'message % of consumer % is being handled in two phases',
            quote_literal(message_id), quote_literal(consumer)
            using errcode = 'PR005', hint = 'use inbox_begin for it';
    end if;
end
$$;
comment on function postrider.inbox_one_phase is 'Internal: raises if a message is being handled in two phases.';
revoke execute on function postrider.inbox_one_phase from public;

-- The claim is the first statement of the consumer's transaction; a concurrent copy waits in it for the first, holding no
-- other lock. (Who claims several messages in one transaction holds the first ones: all do so in one order, by their
-- aggregates and ids, or Postgres ends a deadlock by an error.)
-- Answers:
--   process    do the work in this transaction, commit, acknowledge
--   duplicate  acknowledge, nothing else
--   mismatch   the same id was completed with other content: park it and alarm; nothing is written
--   stale      (of aggregate and seq) an older number than the last one handled: acknowledge
--   early      numbers before it are missing: wait, resynchronise or park; nothing is written
-- The first number seen of an aggregate is its baseline, unless start_at_one.
create or replace function postrider.inbox_claim(
    consumer       text,
    message_id     text,
    source         text default '',
    content        bytea default null,
    aggregate      text default null,
    seq            bigint default null,
    start_at_one   boolean default false,
    content_sha256 bytea default null
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    hash     bytea;
    held     record;
    last     bigint;
    baseline boolean := false;
    origin   text := nullif(current_setting('postrider.queue', true), '');  -- set by inbox_claim_from
begin
    -- A new message with valid arguments and no sequence number needs one statement. All other cases, including
    -- a conflict here, are decided below.
    if inbox_claim.aggregate is null and inbox_claim.seq is null
        and current_setting('default_transaction_read_only') = 'off'
        and (current_setting('transaction_isolation') = 'read committed'
            or current_setting('postrider.any_isolation', true) = 'on')
        and octet_length(inbox_claim.consumer) between 1 and 255
        and octet_length(inbox_claim.message_id) between 1 and 255
        and octet_length(inbox_claim.source) <= 255
        and (inbox_claim.content_sha256 is null
            or inbox_claim.content is null and octet_length(inbox_claim.content_sha256) = 32)
    then
        insert into postrider.inbox (consumer, source, message_id, content_sha256, status, completed_at, queue)
            values (inbox_claim.consumer, inbox_claim.source, inbox_claim.message_id,
                    coalesce(inbox_claim.content_sha256, sha256(inbox_claim.content)),
                    'completed', clock_timestamp(), origin)
            on conflict do nothing;
        if found then
            return 'process';
        end if;
    end if;
    perform postrider.inbox_check(inbox_claim.consumer, inbox_claim.message_id, inbox_claim.source);
    if (inbox_claim.aggregate is null) <> (inbox_claim.seq is null)
        or octet_length(inbox_claim.aggregate) not between 1 and 1000 or inbox_claim.seq < 1
    then
        raise exception 'aggregate (1 to 1000 bytes) and seq (from 1) must be given together'
            using errcode = 'PR004';
    end if;
    hash := postrider.inbox_hash(inbox_claim.content, inbox_claim.content_sha256);
    -- What is completed stays so: no lock is needed to say it.
    select i.status, i.content_sha256 into held from postrider.inbox i
        where i.consumer = inbox_claim.consumer and i.source = inbox_claim.source
        and i.message_id = inbox_claim.message_id;
    if held.status = 'completed' then
        return case when hash <> held.content_sha256 then 'mismatch' else 'duplicate' end;
    end if;
    -- The aggregate before the message, always: who waits here holds nothing that another could wait for.
    while inbox_claim.aggregate is not null loop
        select s.last_seq into last from postrider.inbox_sequence s
            where s.consumer = inbox_claim.consumer and s.source = inbox_claim.source
            and s.aggregate = inbox_claim.aggregate
            for update;
        exit when found;
        if inbox_claim.start_at_one and inbox_claim.seq > 1 then
            return 'early';
        end if;
        insert into postrider.inbox_sequence (consumer, source, aggregate, last_seq)
            values (inbox_claim.consumer, inbox_claim.source, inbox_claim.aggregate, inbox_claim.seq)
            on conflict do nothing;
        baseline := found;
        exit when baseline;
    end loop;
    loop
        -- A copy may have been completed while we waited; it comes before what the numbers say.
        select i.status, i.content_sha256 into held from postrider.inbox i
            where i.consumer = inbox_claim.consumer and i.source = inbox_claim.source
            and i.message_id = inbox_claim.message_id;
        if held.status = 'completed' then
            if baseline then
                delete from postrider.inbox_sequence s
                    where s.consumer = inbox_claim.consumer and s.source = inbox_claim.source
                    and s.aggregate = inbox_claim.aggregate;
            end if;
            return case when hash <> held.content_sha256 then 'mismatch' else 'duplicate' end;
        end if;
        if held.status is not null then
            perform postrider.inbox_one_phase(held.status, inbox_claim.consumer, inbox_claim.message_id);
        end if;
        if not baseline and inbox_claim.seq <= last then
            return 'stale';
        end if;
        if not baseline and inbox_claim.seq > last + 1 then
            return 'early';
        end if;
        -- Each of the two waits for a concurrent copy, then does nothing if that one has changed the row.
        if held.status is null then
            insert into postrider.inbox (consumer, source, message_id, content_sha256, status, completed_at, queue)
                values (inbox_claim.consumer, inbox_claim.source, inbox_claim.message_id, hash,
                        'completed', clock_timestamp(), origin)
                on conflict do nothing;
        else
            update postrider.inbox i
                set status = 'completed', completed_at = clock_timestamp(), attempts = i.attempts + 1,
                    content_sha256 = hash, outcome = null, last_error = null, queue = origin
                where i.consumer = inbox_claim.consumer and i.source = inbox_claim.source
                and i.message_id = inbox_claim.message_id and i.status in ('received', 'failed');
        end if;
        exit when found;
    end loop;
    if inbox_claim.aggregate is not null and not baseline then
        update postrider.inbox_sequence s
            set last_seq = inbox_claim.seq, updated_at = clock_timestamp()
            where s.consumer = inbox_claim.consumer and s.source = inbox_claim.source
            and s.aggregate = inbox_claim.aggregate;
    end if;
    return 'process';
end
$$;
comment on function postrider.inbox_claim is
    'Claims a message in the consumer''s transaction, for effects in this database. Do the work only after "process".';
revoke execute on function postrider.inbox_claim from public;
grant execute on function postrider.inbox_claim to postrider_consumer;

-- The results say how many attempts have failed, so that the consumer can give up, and since when. They are null if the
-- message is completed after all (the commit came through, its answer did not): acknowledge it.
create or replace function postrider.inbox_record_failure(
    consumer   text,
    message_id text,
    error      text,
    source     text default '',
    out attempts        integer,
    out first_failed_at timestamptz
)
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
begin
    perform postrider.inbox_check(consumer, message_id, source);
    insert into postrider.inbox as i (consumer, source, message_id, status, last_error)
        values (inbox_record_failure.consumer, inbox_record_failure.source,
                inbox_record_failure.message_id, 'failed', inbox_record_failure.error)
        on conflict (consumer, source, message_id) do update
        set status = 'failed', attempts = i.attempts + 1, last_error = excluded.last_error, outcome = null
        where i.status in ('received', 'failed')
        returning i.attempts, i.received_at
        into inbox_record_failure.attempts, inbox_record_failure.first_failed_at;
    perform postrider.inbox_one_phase(i.status, i.consumer, i.message_id) from postrider.inbox i
        where i.consumer = inbox_record_failure.consumer and i.source = inbox_record_failure.source
        and i.message_id = inbox_record_failure.message_id;
end
$$;
comment on function postrider.inbox_record_failure is
    'Counts a failed attempt. Call it in a new transaction, after the consumer''s transaction was rolled back.';
revoke execute on function postrider.inbox_record_failure from public;
grant execute on function postrider.inbox_record_failure to postrider_consumer;

-- A claim that is rolled back takes its baseline with it, so the next number would become the baseline and the message
-- itself would be stale. Call this before inbox_record_failure and inbox_start_attempt, unless you claim with start_at_one.
-- It does nothing without a valid sequence number, or if the message is completed. If the transaction had claimed several
-- messages of the aggregate, call it for the first.
create or replace function postrider.inbox_set_baseline(
    consumer   text,
    message_id text,
    aggregate  text,
    seq        bigint,
    source     text default ''
)
returns void language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
#variable_conflict use_variable
begin
    perform postrider.inbox_check(consumer, '-', source);
    -- The insert would wait for a handler that has updated the row, so it runs only if there is none.
    if seq >= 1 and octet_length(aggregate) between 1 and 1000
        and not exists (select from postrider.inbox_sequence s
            where s.consumer = consumer and s.source = source and s.aggregate = aggregate)
        and (select i.status from postrider.inbox i
            where i.consumer = consumer and i.source = source and i.message_id = message_id) is distinct from 'completed'
    then
        insert into postrider.inbox_sequence (consumer, source, aggregate, last_seq)
            values (consumer, source, aggregate, seq - 1) on conflict do nothing;
    end if;
end
$$;
comment on function postrider.inbox_set_baseline is
    'Makes a message the next one of its aggregate, if the aggregate has no baseline yet.';
revoke execute on function postrider.inbox_set_baseline from public;
grant execute on function postrider.inbox_set_baseline to postrider_consumer;

-- Commit this call before the claim. It costs a transaction, so the libraries call it only for redelivered messages. The
-- note is the row's outcome, which a committed claim, inbox_record_failure and inbox_cancel_attempt remove.
--
-- A crash is blamed on a message only if no other handler was running in the process, which the caller states
-- with `alone`. The verdicts are:
--   start      claim the message and run the handler
--   alone      an earlier attempt did not finish: call again when no other handler is running
--   exhausted  the unfinished attempt was the last of max_attempts: park the message
create or replace function postrider.inbox_start_attempt(
    consumer     text,
    message_id   text,
    max_attempts integer,
    alone        boolean default true,
    source       text default '',
    out verdict         text,
    out attempts        integer,
    out first_failed_at timestamptz,
    out last_error      text
)
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    held postrider.inbox;
begin
    perform postrider.inbox_check(consumer, message_id, source);
    if max_attempts is null or max_attempts < 1 or alone is null then
        raise exception 'max_attempts must be at least 1, and alone must not be null' using errcode = 'PR004';
    end if;
    verdict := 'start';
    -- Like a claim, each of these two statements waits for a copy that is being handled.
    insert into postrider.inbox (consumer, source, message_id, status, attempts)
        values (inbox_start_attempt.consumer, inbox_start_attempt.source, inbox_start_attempt.message_id,
                'received', 0)
        on conflict do nothing;
    select * into held from postrider.inbox i
        where i.consumer = inbox_start_attempt.consumer and i.source = inbox_start_attempt.source
        and i.message_id = inbox_start_attempt.message_id and i.status in ('received', 'failed')
        for update;
    if not found then
        return;
    end if;
    if held.outcome in ('started', 'started alone') and not alone then
        verdict := 'alone';
        return;
    end if;
    if held.outcome = 'started alone' then
        last_error := 'the process crashed, froze or was killed while the handler was running';
        select f.attempts, f.first_failed_at into attempts, first_failed_at
            from postrider.inbox_record_failure(held.consumer, held.message_id, last_error, held.source) f;
        if attempts >= max_attempts then
            verdict := 'exhausted';
            return;
        end if;
    end if;
    update postrider.inbox i set outcome = case when alone then 'started alone' else 'started' end
        where i.consumer = held.consumer and i.source = held.source and i.message_id = held.message_id;
end
$$;
comment on function postrider.inbox_start_attempt is
    'Internal: notes that a handler is about to run, so that the attempt counts even if it ends the process.';
revoke execute on function postrider.inbox_start_attempt from public;
grant execute on function postrider.inbox_start_attempt to postrider_consumer;

-- The call waits only briefly for the handler's transaction to end.
create or replace function postrider.inbox_cancel_attempt(consumer text, message_id text, source text default '')
returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    held postrider.inbox;
begin
    perform postrider.inbox_check(consumer, message_id, source);
    set local lock_timeout = '2s';
    select * into held from postrider.inbox i
        where i.consumer = inbox_cancel_attempt.consumer and i.source = inbox_cancel_attempt.source
        and i.message_id = inbox_cancel_attempt.message_id
        and i.status in ('received', 'failed') and i.outcome in ('started', 'started alone')
        for update;
    if held.status = 'received' and held.last_error is null then
        delete from postrider.inbox i
            where i.consumer = held.consumer and i.source = held.source and i.message_id = held.message_id;
    elsif found then
        update postrider.inbox i set outcome = null
            where i.consumer = held.consumer and i.source = held.source and i.message_id = held.message_id;
    end if;
end
$$;
comment on function postrider.inbox_cancel_attempt is
    'Internal: undoes inbox_start_attempt if the handler did not run or was stopped for a shutdown.';
revoke execute on function postrider.inbox_cancel_attempt from public;
grant execute on function postrider.inbox_cancel_attempt to postrider_consumer;

-- Only the libraries before 0.15.0 call this function. Later ones rely on the server's timeouts.
--
-- A process picks a random positive number, for all of its transactions or for each one, and the transaction takes
-- pg_advisory_xact_lock_shared(1886352244, process). While one of them is slow, the process calls this function every few
-- seconds on another connection.
--
-- Call it in a transaction of its own. That transaction does not wait for synchronous standbys, because a missing
-- standby would otherwise keep one more session for each heartbeat.
--
-- The call clears the caller of suspicion, and casts it on the processes that block the caller, and on those of the
-- same login that are retrying a deferred message. It returns the backends of those that have not called for 20 seconds
-- since. The caller terminates them with its own privileges. A transaction without the advisory lock is never returned.
--
-- Terminating a commit that waits for a synchronous standby would make it visible before the standby has it. Such a
-- backend is left out if this function's owner may see its state. The caller, who always may, checks that too.
create or replace function postrider.inbox_heartbeat(process integer)
returns setof integer language sql security definer set search_path = pg_catalog, pg_temp as $$
    select set_config('synchronous_commit', 'local', true);
    with held as materialized (
        select l.classid, l.objid, l.pid, l.virtualtransaction from pg_locks l
        where l.locktype = 'advisory' and l.classid in (1886352244, 1886352247) and l.objsubid = 2 and l.pid is not null
            and l.database = (select oid from pg_database where datname = current_database())
    ), running as (
        select objid::integer as process, pid, virtualtransaction as vxid from held where classid = 1886352244
    ), blocking as (
        select * from running where process <> inbox_heartbeat.process and process in (
            select theirs.process from running ours
            join running theirs on theirs.pid = any (pg_blocking_pids(ours.pid))
            where ours.process = inbox_heartbeat.process
            union all
            select retrying.process from running retrying join held using (pid) join pg_stat_activity a using (pid)
            where held.classid = 1886352247 and a.usename = session_user)
    ), cleared as (
        -- Nothing here may wait for a lock, because a process can also freeze during its heartbeat.
        delete from postrider.inbox_suspect where id in (
            select s.id from postrider.inbox_suspect s
            where s.process = inbox_heartbeat.process or (s.process, s.pid, s.vxid) not in (select * from running)
            for update skip locked)
    ), suspected as (
        insert into postrider.inbox_suspect (process, pid, vxid)
        select * from blocking except select s.process, s.pid, s.vxid from postrider.inbox_suspect s
    )
    select distinct pid from blocking join postrider.inbox_suspect using (process, pid, vxid)
    where since < clock_timestamp() - interval '20 seconds'
        and pid not in (select a.pid from pg_stat_activity a where a.wait_event = 'SyncRep')
$$;
comment on function postrider.inbox_heartbeat is
    'Internal: tells a frozen consumer process from a slow one, and returns the backends of the frozen ones.';
revoke execute on function postrider.inbox_heartbeat from public;
grant execute on function postrider.inbox_heartbeat to postrider_consumer;

-- Only the libraries before 0.15.0 call this function. Later ones call inbox_claim_guarded.
--
-- It sets the timeouts and postrider.any_isolation for this transaction, and declares a cursor that makes a commit fail.
-- Unless `process` is null, it also takes the lock by which inbox_heartbeat recognises a process.
create or replace function postrider.inbox_guard(process integer, timeout_ms integer)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    -- A new statement_timeout applies from the next statement, so lock_timeout has to limit the claim.
    perform set_config('statement_timeout', timeout_ms::text, true),
        set_config('lock_timeout', timeout_ms::text, true),
        set_config('idle_in_transaction_session_timeout', '0', true),
        set_config('postrider.any_isolation', 'on', true),
        pg_advisory_xact_lock_shared(1886352244, process);
    execute 'declare postrider_guard cursor with hold '
        || 'for select current_setting(''postrider: a handler must not commit'')';
end
$$;
comment on function postrider.inbox_guard is 'Internal: prepares a library''s transaction for a handler.';
revoke execute on function postrider.inbox_guard from public;
grant execute on function postrider.inbox_guard to postrider_consumer;

create or replace function postrider.inbox_resynchronise(
    consumer  text,
    aggregate text,
    seq       bigint,
    source    text default ''
)
returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
begin
    perform postrider.inbox_check(consumer, '-', source);
    if inbox_resynchronise.aggregate is null or octet_length(aggregate) not between 1 and 1000
        or inbox_resynchronise.seq is null or seq < 1
    then
        raise exception 'aggregate (1 to 1000 bytes) and seq (from 1) must be given' using errcode = 'PR004';
    end if;
    insert into postrider.inbox_sequence as s (consumer, source, aggregate, last_seq)
        values (inbox_resynchronise.consumer, inbox_resynchronise.source, inbox_resynchronise.aggregate,
                inbox_resynchronise.seq - 1)
        on conflict (consumer, source, aggregate) do update
        set last_seq = excluded.last_seq, updated_at = excluded.updated_at
        where s.last_seq < excluded.last_seq;
end
$$;
comment on function postrider.inbox_resynchronise is
    'Skips missing sequence numbers, so that seq is the aggregate''s next one. It never moves the number backwards.';
revoke execute on function postrider.inbox_resynchronise from public;
grant execute on function postrider.inbox_resynchronise to postrider_consumer;

create or replace function postrider.inbox_check_lease(lease interval)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if lease is null or lease <= interval '0' then
        raise exception 'lease must be longer than nothing' using errcode = 'PR004';
    end if;
end
$$;
comment on function postrider.inbox_check_lease is 'Internal: raises unless a message can be leased for so long.';
revoke execute on function postrider.inbox_check_lease from public;

-- Each call is a transaction of its own, committed before the effect. Answers, with the fence to give back where work is
-- handed out:
--   process      do the work, then inbox_complete, or inbox_fail if it had no effect
--   duplicate    acknowledge, nothing else
--   mismatch     as in inbox_claim, also against a message that is being handled
--   in_progress  another worker has it: come back later
--   reconcile    a worker had it and was not heard of again: whether the effect took place is for the other
--                system to say (its idempotency key) or for a person; then inbox_complete or inbox_fail
create or replace function postrider.inbox_begin(
    consumer       text,
    message_id     text,
    source         text default '',
    content        bytea default null,
    lease          interval default '1 minute',
    owner          text default null,
    content_sha256 bytea default null,
    out verdict    text,
    out fence      bigint
)
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    hash bytea;
    held record;
begin
    perform postrider.inbox_check(inbox_begin.consumer, inbox_begin.message_id, inbox_begin.source);
    perform postrider.inbox_check_lease(inbox_begin.lease);
    hash := postrider.inbox_hash(inbox_begin.content, inbox_begin.content_sha256);
    owner := coalesce(inbox_begin.owner,
        format('%s (pid %s)', coalesce(current_setting('application_name'), ''), pg_backend_pid()));
    loop
        insert into postrider.inbox as i (consumer, source, message_id, content_sha256, status,
                                          lease_owner, lease_until, fence)
            values (inbox_begin.consumer, inbox_begin.source, inbox_begin.message_id, hash, 'processing',
                    inbox_begin.owner, clock_timestamp() + inbox_begin.lease, 1)
            on conflict do nothing
            returning i.fence into inbox_begin.fence;
        if found then
            inbox_begin.verdict := 'process';
            return;
        end if;
        select i.status, i.content_sha256, i.lease_until into held from postrider.inbox i
            where i.consumer = inbox_begin.consumer and i.source = inbox_begin.source
            and i.message_id = inbox_begin.message_id
            for update;
        exit when found;
    end loop;
    inbox_begin.verdict := case
        when held.status in ('completed', 'processing') and hash <> held.content_sha256 then 'mismatch'
        when held.status = 'completed' then 'duplicate'
        when held.status = 'processing' and held.lease_until > clock_timestamp() then 'in_progress'
        when held.status = 'processing' then 'reconcile'
        else 'process'
    end;
    if inbox_begin.verdict in ('process', 'reconcile') then
        update postrider.inbox i
            set status = 'processing', fence = i.fence + 1, attempts = i.attempts + 1,
                lease_owner = inbox_begin.owner, lease_until = clock_timestamp() + inbox_begin.lease,
                content_sha256 = coalesce(hash, i.content_sha256)
            where i.consumer = inbox_begin.consumer and i.source = inbox_begin.source
            and i.message_id = inbox_begin.message_id
            returning i.fence into inbox_begin.fence;
    end if;
end
$$;
comment on function postrider.inbox_begin is
    'Leases a message, for effects outside this database. End the lease with inbox_complete or inbox_fail.';
revoke execute on function postrider.inbox_begin from public;
grant execute on function postrider.inbox_begin to postrider_consumer;

create or replace function postrider.inbox_refuse(consumer text, message_id text, source text, fence bigint)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    held record;
begin
    select i.status, i.fence, i.lease_owner into held from postrider.inbox i
        where i.consumer = inbox_refuse.consumer and i.source = inbox_refuse.source
        and i.message_id = inbox_refuse.message_id;
    raise exception 'fence % of message % is stale', fence, quote_literal(message_id)
        using errcode = 'PR002',
        detail = case when held.status is null then 'the message is not there'
            else format('it is %s, its fence is %s, its last worker %s',
                held.status, held.fence, coalesce(held.lease_owner, 'unknown')) end,
        hint = 'what this worker did may have been done twice: look, and do not acknowledge for it';
end
$$;
comment on function postrider.inbox_refuse is 'Internal: raises the error for a stale fence.';
revoke execute on function postrider.inbox_refuse from public;

-- The same call again changes nothing. A lease that has run out is no hindrance, unless another worker has taken the
-- message over.
create or replace function postrider.inbox_complete(
    consumer   text,
    message_id text,
    fence      bigint,
    outcome    text default null,
    source     text default ''
)
returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
begin
    perform postrider.inbox_check(inbox_complete.consumer, inbox_complete.message_id, inbox_complete.source);
    update postrider.inbox i
        set status = 'completed', lease_until = null,
            completed_at = coalesce(i.completed_at, clock_timestamp()),
            outcome = case i.status when 'completed' then i.outcome else inbox_complete.outcome end,
            last_error = case i.status when 'completed' then i.last_error end
        where i.consumer = inbox_complete.consumer and i.source = inbox_complete.source
        and i.message_id = inbox_complete.message_id
        and i.status in ('processing', 'completed') and i.fence = inbox_complete.fence;
    if not found then
        perform postrider.inbox_refuse(inbox_complete.consumer, inbox_complete.message_id,
            inbox_complete.source, inbox_complete.fence);
    end if;
end
$$;
comment on function postrider.inbox_complete is 'Records that the effect of a message from inbox_begin took place.';
revoke execute on function postrider.inbox_complete from public;
grant execute on function postrider.inbox_complete to postrider_consumer;

-- The result is the number of attempts that were begun. The same call again changes nothing.
create or replace function postrider.inbox_fail(
    consumer   text,
    message_id text,
    fence      bigint,
    error      text,
    source     text default ''
)
returns integer language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    begun integer;
begin
    perform postrider.inbox_check(inbox_fail.consumer, inbox_fail.message_id, inbox_fail.source);
    update postrider.inbox i
        set status = 'failed', lease_until = null, last_error = inbox_fail.error
        where i.consumer = inbox_fail.consumer and i.source = inbox_fail.source
        and i.message_id = inbox_fail.message_id
        and i.status in ('processing', 'failed') and i.fence = inbox_fail.fence
        returning i.attempts into begun;
    if not found then
        perform postrider.inbox_refuse(inbox_fail.consumer, inbox_fail.message_id, inbox_fail.source,
            inbox_fail.fence);
    end if;
    return begun;
end
$$;
comment on function postrider.inbox_fail is
    'Records that the work on a message from inbox_begin failed and had no effect, so that it is handed out again.';
revoke execute on function postrider.inbox_fail from public;
grant execute on function postrider.inbox_fail to postrider_consumer;

create or replace function postrider.inbox_extend(
    consumer   text,
    message_id text,
    fence      bigint,
    lease      interval,
    source     text default ''
)
returns timestamptz language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_column
declare
    until timestamptz;
begin
    perform postrider.inbox_check(inbox_extend.consumer, inbox_extend.message_id, inbox_extend.source);
    perform postrider.inbox_check_lease(inbox_extend.lease);
    update postrider.inbox i
        set lease_until = clock_timestamp() + inbox_extend.lease
        where i.consumer = inbox_extend.consumer and i.source = inbox_extend.source
        and i.message_id = inbox_extend.message_id
        and i.status = 'processing' and i.fence = inbox_extend.fence
        returning i.lease_until into until;
    if not found then
        perform postrider.inbox_refuse(inbox_extend.consumer, inbox_extend.message_id, inbox_extend.source,
            inbox_extend.fence);
    end if;
    return until;
end
$$;
comment on function postrider.inbox_extend is
    'Renews the lease of a message from inbox_begin, and returns the time at which it now expires.';
revoke execute on function postrider.inbox_extend from public;
grant execute on function postrider.inbox_extend to postrider_consumer;

create or replace function postrider.inbox_duplicate_window(consumer text)
returns interval language sql stable security definer set search_path = pg_catalog, pg_temp as $$
    select coalesce(
        (select w.redelivery + w.resubmission + w.replay from postrider.inbox_window w
            where w.consumer = inbox_duplicate_window.consumer),
        interval '22 days')
$$;
comment on function postrider.inbox_duplicate_window is 'Internal: returns the duplicate window of a consumer.';
revoke execute on function postrider.inbox_duplicate_window from public;
grant execute on function postrider.inbox_duplicate_window to postrider_consumer;

-- The comparison with an outbox needs these two facts. It lets a relay do without the columns that have a handler's texts.
create or replace function postrider.inbox_discard_kind(consumer text, source text, message_id text)
returns text language plpgsql stable security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
begin
    return (
        select case
            when i.last_error = 'an operator has discarded any other message with this id' then 'others'
            when i.outcome = 'discarded' and i.attempts = 0 and i.last_error is null then 'unseen' end
        from postrider.inbox i
        where i.consumer = inbox_discard_kind.consumer and i.source = inbox_discard_kind.source
            and i.message_id = inbox_discard_kind.message_id);
end
$$;
comment on function postrider.inbox_discard_kind is
    'Internal: tells whether an operator has discarded a message before it arrived, or all others with its id.';
revoke execute on function postrider.inbox_discard_kind from public;

-- Age is counted back from the consumer's last activity, and an hour at most for each pause: while a consumer is down, its
-- messages wait for it and its rows do not age.
create or replace function postrider.inbox_horizon(consumer text, older_than interval)
returns timestamptz language plpgsql stable set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_column
declare
    reached timestamptz;
    earlier timestamptz;
    active  interval := interval '0';
begin
    -- By order and limit: a maximum is not looked up in the index while the table has no statistics.
    select i.completed_at into reached from postrider.inbox i
        where i.consumer = inbox_horizon.consumer and i.status = 'completed'
        order by i.completed_at desc limit 1;
    select i.completed_at into earlier from postrider.inbox i
        where i.consumer = inbox_horizon.consumer and i.status = 'completed'
        order by i.completed_at limit 1;
    if reached - earlier < inbox_horizon.older_than then
        return null;
    end if;
    while active < inbox_horizon.older_than loop
        select i.completed_at into earlier from postrider.inbox i
            where i.consumer = inbox_horizon.consumer and i.status = 'completed'
            and i.completed_at <= reached - interval '1 hour'
            order by i.completed_at desc limit 1;
        if earlier is null then
            return null;
        end if;
        active := active + interval '1 hour';
        reached := earlier;
    end loop;
    return reached;
end
$$;
comment on function postrider.inbox_horizon is
    'Internal: returns the time of completion before which a consumer''s rows exceed an age, or null if none do.';
revoke execute on function postrider.inbox_horizon from public;

-- Without a horizon, the batch starts from the beginning.
create or replace function postrider.inbox_prune_batch(place postrider.inbox_pruning, batch bigint)
returns bigint language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    deleted bigint := 0;
begin
    if place.older_than < postrider.inbox_duplicate_window(place.consumer) then
        raise exception 'rows younger than % protect consumer % from duplicates',
            postrider.inbox_duplicate_window(place.consumer), quote_literal(place.consumer)
            using errcode = 'PR003',
            hint = 'prune what is older than that, or shorten the window: the sum of the row in postrider.inbox_window';
    end if;
    if place.horizon is null then
        place.horizon := postrider.inbox_horizon(place.consumer, place.older_than);
        place.reached := '-infinity';
    end if;
    if place.horizon is not null then
        with gone as (
            delete from postrider.inbox i where i.ctid = any (array(
                select o.ctid from postrider.inbox o
                    where o.consumer = place.consumer and o.status = 'completed'
                    and o.completed_at >= place.reached and o.completed_at < place.horizon
                    order by o.completed_at
                    limit batch
                    for update skip locked))
            returning i.completed_at)
        select count(*), max(g.completed_at) into deleted, place.reached from gone g;
    end if;
    -- Concurrent callers do not wait for each other. The record only saves work, so one of them may leave it as it is.
    if deleted = batch or exists (select from postrider.inbox_pruning p where p.consumer = place.consumer) then
        if not pg_try_advisory_xact_lock(1886352249, hashtext(place.consumer)) then
            return deleted;
        elsif deleted = batch then
            insert into postrider.inbox_pruning select (place).* on conflict (consumer) do update
                set older_than = excluded.older_than, horizon = excluded.horizon, reached = excluded.reached;
        else
            delete from postrider.inbox_pruning p where p.consumer = place.consumer;
        end if;
    end if;
    return deleted;
end
$$;
comment on function postrider.inbox_prune_batch is
    'Internal: deletes one batch of a consumer''s rows for inbox_prune, and records where to continue if it was full.';
revoke execute on function postrider.inbox_prune_batch from public;

-- Call this function, each time in a transaction of its own, until it returns less than a batch. What failed or is being
-- handled stays. Raises if older_than is shorter than a consumer's duplicate window.
create or replace function postrider.inbox_prune(
    older_than interval,
    batch      integer default 1000,
    consumer   text default null
)
returns bigint language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_column
declare
    next      text := inbox_prune.consumer;
    place     postrider.inbox_pruning;
    total     bigint := 0;
    remaining bigint;
begin
    if inbox_prune.older_than is null or inbox_prune.batch is null or inbox_prune.batch < 1 then
        raise exception 'older_than and batch (from 1) must be given' using errcode = 'PR004';
    end if;
    perform postrider.inbox_require_writable();
    -- The other consumers are examined only when the unfinished ones no longer fill a batch.
    for place in select * from postrider.inbox_pruning p
        where p.older_than = inbox_prune.older_than and (next is null or p.consumer = next)
    loop
        total := total + postrider.inbox_prune_batch(place, inbox_prune.batch);
    end loop;
    remaining := inbox_prune.batch - total;
    if remaining <= 0 then
        return total;
    end if;
    if next is null then
        select i.consumer into next from postrider.inbox i order by i.consumer limit 1;
    end if;
    while next is not null loop
        total := total + postrider.inbox_prune_batch((next, inbox_prune.older_than, null, null), remaining);
        exit when inbox_prune.consumer is not null;
        select i.consumer into next from postrider.inbox i where i.consumer > next order by i.consumer limit 1;
    end loop;
    return total;
end
$$;
comment on function postrider.inbox_prune is
    'Deletes up to one batch of old completed rows for one consumer or for each, and returns their number.';
revoke execute on function postrider.inbox_prune from public;
grant execute on function postrider.inbox_prune to postrider_consumer;

-- Raise the version in each release that changes this file or inbox_deferred.sql.
create or replace function postrider.inbox_schema_version()
returns integer language sql immutable set search_path = pg_catalog, pg_temp as $$ select 14 $$;
comment on function postrider.inbox_schema_version is 'Returns the version of the inbox''s objects.';
revoke execute on function postrider.inbox_schema_version from public;
grant execute on function postrider.inbox_schema_version to postrider_consumer;

-- The statements end here.
    -- The choice of roles begins here.
    -- Roles belong to the whole server. If another database uses a role that is named above, its privileges move to a role
    -- of this database before anyone can see them. A role that had USAGE on the schema before this run keeps them.
    declare
        standard_roles constant text[] := '{postrider_consumer}';
        this_database constant oid := (select oid from pg_database where datname = current_database());
        suffix constant text := regexp_replace(lower(current_database()), '[^a-z0-9]', '_', 'g');
        standard text;
        own text;
        had_usage boolean;
        privilege record;
    begin foreach standard in array standard_roles loop
        had_usage := exists (select from unnest(schema_before) line
            where line ~ concat('^', 'postrider'::regnamespace::oid, '[{](.*,)*', standard, '=U'));
        select name into own from (
            select rolname::text, 1, true from pg_namespace, aclexplode(nspacl) join pg_roles r on r.oid = grantee
            where nspname = 'postrider' and privilege_type = 'USAGE' and rolname ~ concat('^', standard, '_of_[a-z0-9_]+$')
            union all values
                (standard, 2, had_usage or current_setting('postrider.shared_roles', true) is not distinct from 'on'),
                (concat(standard, '_of_', left(suffix, 41)), 3, false),
                (concat(standard, '_of_', left(suffix, 30), '_', this_database), 4, true)) candidates (name, rank, may_share),
            lateral (select exists (select from pg_shdepend where refclassid = 'pg_authid'::regclass
                and refobjid = to_regrole(name) and dbid not in (0, this_database))) elsewhere (is_used)
        where may_share or not is_used order by rank, is_used, name limit 1;
        continue when own = standard;
        if to_regrole(own) is null then
            step := 'role ' || own;
            execute format('create role %I %s', own, case
                when standard <> 'postrider_relay' then 'nologin'
                when to_regclass('postrider.poller') is not null then 'login'
                when to_regrole('rds_replication') is not null and current_setting('is_superuser') = 'off'
                    then 'login in role rds_replication'
                else 'login replication' end);
        end if;
        for privilege in
            select object, concat(privilege_type, ' (' || quote_ident(attname) || ')') as action,
                bool_or(grantee = to_regrole(own)) as is_granted
            from (
                select 'schema postrider', null::name, nspacl from pg_namespace where nspname = 'postrider'
                union all select 'function ' || oid::regprocedure, null, proacl from pg_proc
                    where pronamespace = 'postrider'::regnamespace
                union all select 'table ' || oid::regclass, null, relacl from pg_class where relnamespace = 'postrider'::regnamespace
                union all select 'table ' || c.oid::regclass, attname, attacl from pg_class c join pg_attribute on attrelid = c.oid
                    where relnamespace = 'postrider'::regnamespace and not attisdropped) acls (object, attname, acl), aclexplode(acl)
            group by 1, 2 having bool_or(grantee = to_regrole(standard))
        loop
            if not privilege.is_granted then
                execute format('grant %s on %s to %I', privilege.action, privilege.object, own);
            end if;
            if not had_usage then
                execute format('revoke %s on %s from %I', privilege.action, privilege.object, standard);
            end if;
        end loop;
    end loop; end;
    -- The choice of roles ends here.
    execute list_own_objects into own_after;
    foreach own_object in array own_after loop
        if existing_owner <> current_user and own_object <> all (own_before) then
            execute format('alter %s owner to %I', own_object, existing_owner);
        end if;
    end loop;
    execute describe_schema into schema_after;
    if step is null and schema_after = schema_before then
        raise sqlstate 'PR000';
    end if;
    perform set_config('lock_timeout', usual_timeout, true), set_config('check_function_bodies', usual_checks, true);
    return;
exception
    when sqlstate 'PR000' then
        return;
    when lock_not_available or deadlock_detected then
        if attempt = 5 then
            raise;
        end if;
        perform pg_sleep(0.3);
end; end loop; end
$file$;
