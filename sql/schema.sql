-- Postrider's schema. `postrider init` runs each statement here whose object is missing or outdated. The file can also
-- be run as it is, and run again.

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{schema_version, emit}';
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

-- A row is an event once its transaction commits. With the WAL source the relay does not need the row afterwards, but
-- `postrider recover` and `postrider replay` can only send rows that still exist.
--
-- The default id, here and in emit and schedule, repeats the expression of postrider.uuidv7. It thus needs no privilege,
-- and a copy of the table does not depend on this schema.
create table if not exists postrider.outbox (
    id             uuid primary key default (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid,
    aggregate_type text not null,
    aggregate_id   text not null,
    event_type     text not null,
    event_version  integer not null default 1,
    payload        json,                 -- json keeps the bytes the application wrote; jsonb, text and bytea work as well
    headers        jsonb,                -- a flat object of scalars: copied to AMQP headers
    occurred_at    timestamptz not null default now(),
    aggregate_seq  bigint,               -- 1, 2, 3 ... per aggregate, for consumers that check for gaps
    correlation_id text,
    causation_id   text,
    traceparent    text,                 -- W3C trace context, copied untouched
    routing_key    text,                 -- these three override the configured route for one event
    exchange       text,
    content_type   text,
    due_at         timestamptz check (due_at is null or aggregate_seq is null),  -- the event is not sent earlier
    insert_order   bigint default extract(epoch from clock_timestamp()) * 1000000  -- orders the rows for recover and replay
);

-- An outbox that belongs to neither the current role nor the owner of postrider.relay is the application's own table.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'outbox'
    and (obj_description(oid, 'pg_class') is not null or pg_get_userbyid(relowner) <> current_user and not exists (
        select from pg_class r where r.relname = 'relay' and pg_has_role(r.relowner, 'usage')
            and (r.relnamespace, r.relowner) = (pg_class.relnamespace, pg_class.relowner)))) then
    step := 'comment on the table postrider.outbox';
    comment on table postrider.outbox is 'Applications write their events here, in the transaction that makes them true.';
end if;

-- Replaces the random ids of an earlier release. This happens only in the upgrade that adds postrider.uuidv7, and only if
-- the default is the original one and the current role owns the table.
if exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'relay')
    and not exists (select from pg_proc where pronamespace = to_regnamespace('postrider') and proname = 'uuidv7')
    and exists (
        select from pg_class c join pg_attribute a on a.attrelid = c.oid join pg_attrdef d on (d.adrelid, d.adnum) = (c.oid, a.attnum)
        where c.relnamespace = to_regnamespace('postrider') and c.relname = 'outbox' and pg_has_role(c.relowner, 'usage')
            and a.attname = 'id' and d.adbin::text ~ ('^[{]FUNCEXPR [:]funcid ' || 'pg_catalog.gen_random_uuid'::regproc::oid || ' ')) then
    step := 'default id of the table postrider.outbox';
    alter table only postrider.outbox alter column id set default
        (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid;
end if;

-- A message is built from the row as it was inserted. `postrider init` therefore gives each outbox table two triggers, which
-- keep the inserting transaction from changing it. This function is the condition of the first. It is always false, so an
-- insert queues no trigger.
create or replace function postrider.note_event() returns boolean language plpgsql as $$
begin
    return pg_catalog.set_config('postrider.has_event', 'on', true) is null;
end
$$;
comment on function postrider.note_event is 'Internal: records that the transaction has inserted an event, and returns false.';

-- A poller may still be responsible for a table whose rows are marked, and may use the due column for its own leases. The
-- guard of such a table therefore protects pending timers only once this function returns true.
create or replace function postrider.has_taken_over(relay_name text) returns boolean
language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $$
declare
    relay record;
begin
    select r.source, r.existing_rows is not null or r.drained_at is not null as has_sent,
        r.watermark is distinct from r.slot_lsn as has_started
    into relay from postrider.relay r where r.slot = relay_name;
    if not found or relay.has_sent then
        return found;
    elsif relay.source = 'polling' then
        return exists (select from postrider.poller p where p.slot = relay_name and p.server_start is not null);
    end if;
    return relay.has_started;
end
$$;
comment on function postrider.has_taken_over is 'Internal: says whether a relay has ever run or had a backfill.';

-- The second trigger fires for an update of a recent row version, in a transaction that has inserted an event. In a table with
-- a due time, it fires for every update, unless postrider.correct_timers is on. Its arguments are the columns that make up a
-- message. They are only text, so the trigger does not keep a column from being altered. Two further arguments are optional:
--
-- - The first can be {"due": {"paths": [[COLUMN, MEMBER, ...], ...], "time": COLUMN}}. The paths lead to due times or to
--   delays, which count from the column "time".
-- - The last can be {"only": {COLUMN: [TEXT, ...]}}, the filters that make a row an event. The text null stands for NULL.
create or replace function postrider.refuse_changed_event() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp set timezone = 'UTC' set intervalstyle = postgres
set plan_cache_mode = force_generic_plan as $$
declare
    own_id constant bigint := pg_current_xact_id()::text::bigint;
    is_new boolean := false;
    is_pending boolean := false;
    timer jsonb;
    path jsonb;
    due text;
    written timestamptz;
    unguarded jsonb;
    comparisons text;
    changed text;
    is_event boolean;
begin
    -- A version that is visible although its writer is in progress belongs to this transaction, or to one of its savepoints.
    if current_setting('postrider.has_event', true) = 'on' and age(old.xmin) <= 0 then
        begin
            is_new := pg_xact_status((own_id + ((old.xmin::text::bigint - own_id) & 4294967295))::text::xid8)
                is not distinct from 'in progress';
        exception when invalid_parameter_value then
            -- The ID of a frozen row can seem to be in the future.
            null;
        end;
    end if;
    if not is_new and starts_with(tg_argv[0], '{"due":')
        and current_setting('postrider.correct_timers', true) is distinct from 'on' then
        timer := tg_argv[0]::jsonb -> 'due';
        for number in 0 .. jsonb_array_length(timer -> 'paths') - 1 loop
            path := timer -> 'paths' -> number;
            begin
                execute format('select to_jsonb(($1).%I) #>> array[]::text[]', path ->> 0) into due using old;
                if jsonb_array_length(path) > 1 then
                    due := due::json #>> array(select jsonb_array_elements_text(path - 0));
                end if;
                if due ~ '^([0-9]+-[0-9][0-9]-[0-9][0-9]|infinity$)' then
                    is_pending := due::timestamptz > clock_timestamp();
                elsif due ~ '^[0-9]+( day|([.][0-9]+)?:)' and due ~ '[1-9]' then
                    if timer ->> 'time' is not null then
                        execute format('select ($1).%I::timestamptz', timer ->> 'time') into written using old;
                    end if;
                    -- Without the row's time, a delay is not known to be over.
                    is_pending := written is null
                        or written + regexp_replace(due, '^([0-9]+)[.](?=[0-9]+:)', E'\\1 days ')::interval > clock_timestamp();
                end if;
            exception when undefined_column or data_exception or cannot_coerce then
                -- The relay does not schedule a row whose due time it cannot read.
                null;
            end;
            exit when is_pending;
        end loop;
    end if;
    if not (is_new or is_pending) then
        return new;
    end if;
    -- Planning the comparison below costs far more than an update, so first compare the rows with NULL in the unguarded columns.
    -- A column of a domain keeps its value, because it may not allow NULL.
    select coalesce(jsonb_object_agg(attname, null::text), '{}') into unguarded from pg_attribute
    where attrelid = tg_relid and attnum > 0 and attname::text <> all (tg_argv)
        and (select typtype from pg_type where oid = atttypid) <> 'd';
    if record_image_eq(jsonb_populate_record(old, unguarded), jsonb_populate_record(new, unguarded)) then
        return new;
    end if;
    -- Binary images can be compared for every type. A BEFORE trigger does not see the new value of a generated column.
    select string_agg(format('case when record_image_ne(row(($1).%1$I), row(($2).%1$I)) then %1$L end', attname), ', ')
    into comparisons from pg_attribute
    where attrelid = tg_relid and attnum > 0 and attname::text = any (tg_argv) and (attgenerated = '' or tg_when = 'AFTER');
    if comparisons is not null then
        execute format('select coalesce(%s)', comparisons) into changed using old, new;
    end if;
    if changed is not null and starts_with(tg_argv[tg_nargs - 1], '{"only":') then
        begin
            -- Like the relay, this compares each value as its type prints it.
            select string_agg(format(
                '%2$L::jsonb ? case when num_nulls(r.%1$I) = 1 then ''null'' else rtrim(concat(r.%1$I)) end', key, value), ' and ')
            into comparisons from jsonb_each(tg_argv[tg_nargs - 1]::jsonb -> 'only');
            execute format('select exists (select from (select ($1).* union all select ($2).*) r where %s)', comparisons)
            into is_event using old, new;
        exception when undefined_column then
            -- SQL cannot evaluate a filter on a JSON path, so the row counts as an event.
            null;
        end;
    end if;
    if changed is null or is_event is false then
        return new;
    elsif is_new then
        raise check_violation using
            message = format('cannot change the column %I of an event in the transaction that inserts it', changed),
            detail = format('Postrider publishes a row of %s as it was inserted, so consumers would get the old value.', tg_relid::regclass),
            hint = 'Insert the row when all its values are known. To replace an event, insert another one.',
            schema = tg_table_schema, table = tg_table_name, column = changed;
    end if;
    raise check_violation using
        message = format('cannot change the column %I of a scheduled event that is not due yet', changed),
        detail = format('Postrider publishes a row of %s as it was inserted, at its original due time.', tg_relid::regclass),
        hint = 'Replace the event with postrider.schedule, or call postrider.cancel and insert another one. To correct the content, '
            'but not the due time, use SET LOCAL postrider.correct_timers = on, and afterwards run postrider scheduled remap.',
        schema = tg_table_schema, table = tg_table_name, column = changed;
end
$$;
comment on function postrider.refuse_changed_event is
    'Internal: the trigger that refuses to change an event in the transaction that inserts it, or before it is due.';

-- Every role that inserts or updates an event, or attaches a partition, needs these.
grant execute on function postrider.note_event, postrider.has_taken_over, postrider.refuse_changed_event to public;

-- A request whose argument has the member "applied" only announces a change that postrider.decide has already made, or
-- carries an erasure.
create table if not exists postrider.command (
    id           bigint generated always as identity primary key,
    verb         text not null,
    argument     jsonb not null default '{}',
    requested_by text not null default session_user,
    requested_at timestamptz not null default now()
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'command'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.command';
    comment on table postrider.command is
        'Internal: what operators ask of the relay, which reads the requests from its slot like events.';
end if;

-- A running replay keeps looking for its cancellation, and leaves a dead row behind for each event.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'command_cancel_replay') then
    step := 'index postrider.command_cancel_replay';
    create index if not exists command_cancel_replay on postrider.command (id) where verb = 'cancel_replay';
end if;

-- The slot is recorded so that one that was dropped and created again is noticed: it is a gap that nobody would see.
create table if not exists postrider.relay (
    slot              text primary key,
    publication       text not null,
    publication_oid   bigint not null,      -- when the slot was created: a publication made again has another
    system_identifier text not null,        -- of the cluster
    timeline          integer not null,     -- when a relay last started
    slot_lsn          pg_lsn not null,      -- where the slot began
    created_at        timestamptz not null default now(),
    watermark         pg_lsn,               -- where the slot stood when its last relay drained; null while one runs
    drained_at        timestamptz,
    decoded_txns      bigint not null default 0,  -- of pg_stat_replication_slots, which a new slot starts from 0
    stats_epoch       timestamptz,          -- the statistics that counted them
    confirmed_xid     xid8,                 -- events of all transactions below it are delivered for certain,
    confirmed_at      timestamptz,          -- and of those committed before: for `postrider recover`
    delivered_lsn     pg_lsn not null default '0/0',  -- the slot's position at the last checkpoint, to verify it after a promotion
    existing_rows     bigint,               -- rows of before the slot that are sent first (postrider.existing),
    existing_sent     bigint,               -- and how many of them are
    existing_lsn      pg_lsn,               -- their place in the log
    coverage          jsonb,                -- the last checked state of the outbox tables (coverage.sql)
    gap_details       jsonb,                -- the table, cause and range of each gap
    gap_from          xid8,                 -- the transactions that span all open gaps: their rows may not
    gap_to            xid8,                 -- have been delivered (`postrider recover`)
    source            text not null default 'wal', -- or 'polling', which uses no slot or publication (polling.sql)
    acknowledged_lsn  pg_lsn,               -- the last position of release 0.2 or 0.3; valid while delivered_lsn is one lower
    replays           jsonb,                -- the progress of recent replays: {"ID": {"done": N, "unrouted": N, "handled": N}}
    -- The rows that were not sent, as an array. An element with "to" is a range of transactions:
    --   relation     the OID of the table or partition; null for all of them
    --   from, to     the half-open range of 64-bit transaction IDs
    --   at, cluster  when the range ended, and the system identifier of the cluster that has assigned the IDs
    --   empty        true if no table had a row
    --   given_up     true if an operator has given up all older rows, and false if nobody has decided about the rows;
    --                null if only some rows were skipped, or if a release before 0.7 has written the range
    --   tables       the names of the outbox tables at that time
    --   settled_before  for a dismissed gap, a time before which every row was delivered or given up
    --   closed       true once the range yields no more receipts
    -- Any other element has "empty": true, so that it is not taken for a range, and one of these members:
    --   selection    {only, values}: the filters and the status values with which the relay has selected rows
    --   marks        {column, since_set_up, lacks_route}: the mark for which the relay writes receipts, whether it has always
    --                done so, and whether no row of the pending backfill has reached a queue
    --   given_up     true: `init --existing skip` has given up the ranges that do not say whether they were
    --   dropped_receipts  true: receipts were deleted although their rows were not marked
    skipped           jsonb,
    resume            jsonb,                -- unused; release 0.3 stored its position here
    existing_positions int8multirange,      -- with polling, the positions of the events of the last backfill
    written_at        timestamptz,          -- set only by stamp_relay, to recognize a row that was copied from another server
    last_decision     bigint,               -- the id of the last request that postrider.decide has applied
    -- How far the relay has followed those requests. Only the active relay writes it:
    --   session      the value of postrider.active_session for that relay
    --   id           the last request that it has seen
    --   unsettled    the requests up to that one that still have an event at the broker
    --   erasures     true if it may read the requests, which it needs in order to follow erasures
    --   delivered    {"ID": N}: for each erasure that came too late, how many of its unstored events the broker has confirmed
    decisions_seen    jsonb,
    identity          uuid,                 -- of this installation; a copy gets its own from `postrider identity new`
    -- The brokers to which the relay may publish, as an array of {vhost, addresses, names}. The names are RabbitMQ's cluster names.
    brokers           jsonb
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'relay'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.relay';
    comment on table postrider.relay is 'Internal: the slot that each relay reads, and how far it has delivered.';
end if;

-- Of a table that an earlier version made.
if exists (select from pg_class c where c.relnamespace = to_regnamespace('postrider') and c.relname = 'relay'
    and not array(select attname::text from pg_attribute where attrelid = c.oid) @>
        '{confirmed_xid, confirmed_at, delivered_lsn, existing_rows, existing_sent, existing_lsn, coverage, gap_details,
        gap_from, gap_to, source, acknowledged_lsn, replays, skipped, resume, existing_positions, written_at,
        last_decision, decisions_seen, identity, brokers}') then
    step := 'columns of the table postrider.relay';
    alter table postrider.relay
        add column if not exists confirmed_xid xid8,
        add column if not exists confirmed_at timestamptz,
        add column if not exists delivered_lsn pg_lsn not null default '0/0',
        add column if not exists existing_rows bigint,
        add column if not exists existing_sent bigint,
        add column if not exists existing_lsn pg_lsn,
        add column if not exists coverage jsonb,
        add column if not exists gap_details jsonb,
        add column if not exists gap_from xid8,
        add column if not exists gap_to xid8,
        add column if not exists source text not null default 'wal',
        add column if not exists acknowledged_lsn pg_lsn,
        add column if not exists replays jsonb,
        add column if not exists skipped jsonb,
        add column if not exists resume jsonb,
        add column if not exists existing_positions int8multirange,
        add column if not exists written_at timestamptz,
        add column if not exists last_decision bigint,
        add column if not exists decisions_seen jsonb,
        add column if not exists identity uuid,
        add column if not exists brokers jsonb;
end if;

-- A relay stores up to ten positions per second. Each position is a new row that replaces the previous one. While an old
-- snapshot keeps the deleted rows, the index still leads straight to the current one, whereas every version of an updated
-- row would have to be read.
create table if not exists postrider.acknowledgement (
    slot       text collate "C" not null,
    lsn        pg_lsn not null,         -- every event before it is delivered or quarantined
    origin     text not null,           -- the state of postrider.relay that the position belongs to; see coverage.sql
    written_by xid,                     -- the stamp; it differs from xmin after a restore, which fires no trigger
    primary key (slot, lsn)
) with (vacuum_truncate = false);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'acknowledgement'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.acknowledgement';
    comment on table postrider.acknowledgement is
        'Internal: the position that each relay last stored before acknowledging it.';
end if;

-- Positions and transaction IDs are meaningful only in the history that wrote them. A standby, a base backup and a disk
-- snapshot share that history up to the point where they were taken. Logical replication and other tools that copy rows
-- do not, even if the system identifier and all OIDs are the same.
--
-- A trigger therefore stamps every row that is written. Postrider never assigns the stamp, so a write that brings its
-- own is a copy.
--
-- A copied row of postrider.relay loses its checkpoint, and its ranges of transactions are widened to all rows. If it
-- describes a slot, it gets the system identifier 0, so that every release treats it as another cluster's.
create or replace function postrider.stamp_relay() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if new.written_at is distinct from old.written_at then
        new.confirmed_xid := '0';
        new.skipped := (select jsonb_agg(s || '{"from": 0}') from jsonb_array_elements(new.skipped) s);
        if new.gap_from is not null then
            new.gap_from := '0';
            new.gap_to := pg_current_xact_id();
            new.gap_details := (select jsonb_agg(g || jsonb_build_object('from', 0, 'to', new.gap_to::text::bigint))
                from jsonb_array_elements(new.gap_details) g);
        end if;
        if new.source = 'wal' then
            new.system_identifier := '0';
        end if;
    end if;
    new.written_at := clock_timestamp();
    return new;
end
$$;

if not exists (select from pg_trigger t join pg_proc p on p.oid = t.tgfoid
    where p.pronamespace = to_regnamespace('postrider') and p.proname = 'stamp_relay' and t.tgenabled = 'A') then
    step := 'function postrider.stamp_relay';
    create or replace trigger stamp before insert or update on postrider.relay
        for each row execute function postrider.stamp_relay();
    alter table postrider.relay enable always trigger stamp;
end if;
comment on function postrider.stamp_relay() is
    'Internal: stamps a row of postrider.relay, and invalidates the positions of a copied one.';

create or replace function postrider.stamp_acknowledgement() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if new.written_by is not null then
        return null;
    end if;
    new.written_by := pg_current_xact_id()::xid;
    return new;
end
$$;

if not exists (select from pg_trigger t join pg_proc p on p.oid = t.tgfoid
    where p.pronamespace = to_regnamespace('postrider') and p.proname = 'stamp_acknowledgement' and t.tgenabled = 'A') then
    step := 'function postrider.stamp_acknowledgement';
    create or replace trigger stamp before insert on postrider.acknowledgement
        for each row execute function postrider.stamp_acknowledgement();
    alter table postrider.acknowledgement enable always trigger stamp;
end if;
comment on function postrider.stamp_acknowledgement() is
    'Internal: stamps a row of postrider.acknowledgement, and discards a copied one.';

-- The states of an event are:
--
--   parked, released      The event failed; it is being retried. To repair it, update the message's columns and run
--                         `postrider quarantine retry`.
--   waiting               The event has not failed, and was moved here from the relay's buffer (limits.spill_bytes).
--   scheduled             The event is not due yet. Waiting and scheduled rows are deleted after their delivery.
--   delivered, discarded, cancelled
--                         Final. The row is deleted after quarantine.retention_days. If an operator has discarded or
--                         cancelled the event, only its message is removed for as long as the outbox row exists.
create table if not exists postrider.quarantine (
    slot           text not null,
    commit_lsn     pg_lsn not null,         -- with index: the event's postrider_position
    index          bigint not null,
    state          text not null default 'parked',
    scope          text not null,           -- key: the later events of its aggregate wait behind it; event: none do
    reason         text not null,
    detail         text not null,
    attempts       integer not null,
    aggregate_key  bytea,                   -- 16 bytes, whatever the length of the two below; null: not readable
    aggregate_type text,
    aggregate_id   text,
    exchange       text,                    -- the message, as it is sent; null where the row did not give it
    routing_key    text,
    message_id     text,
    event_type     text,
    correlation_id text,
    content_type   text,
    timestamp_s    bigint,
    headers        json not null default '{}',
    body           bytea,
    outbox_row     json,                    -- of a row that could not be mapped: its columns but the payload
    committed_at   timestamptz not null,    -- for a scheduled event, the time in insert_order if its outbox has one
    parked_at      timestamptz not null default now(),
    changed_at     timestamptz not null default now(),
    further        json,                    -- the messages of further routes ([[route]]), which are sent after it
    command_lsn    pg_lsn,                  -- the last request that moved it, its id in postrider.command, and whose
    command_index  bigint,
    command_id     bigint,
    changed_by     text,
    outbox_id      text,                    -- the id of the outbox row, which prune keeps
    cause          text,                    -- why it failed (route, message, follower) or waits (busy_aggregate,
                                            -- rejecting_route, replay, due_time), or erased
    due_at         timestamptz,
    replay_id      bigint,                  -- the replay that sent it: an id of postrider.command
    row_key        jsonb,                   -- as in postrider.receipt, while the outbox row waits for its mark
    revived        jsonb,                   -- of a discarded event: for each destination, the last `replay --id` that sent it
    primary key (slot, commit_lsn, index)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.quarantine';
    comment on table postrider.quarantine is
        'Failed, waiting and scheduled events that the slot has passed, each with its complete message.';
end if;

-- Of a table that an earlier version made.
if exists (select from pg_class c where c.relnamespace = to_regnamespace('postrider') and c.relname = 'quarantine'
    and not array(select attname::text from pg_attribute where attrelid = c.oid) @>
        '{further, outbox_id, cause, due_at, replay_id, row_key, revived}') then
    step := 'columns of the table postrider.quarantine';
    alter table postrider.quarantine
        add column if not exists further json,
        add column if not exists outbox_id text,
        add column if not exists cause text,
        add column if not exists due_at timestamptz,
        add column if not exists replay_id bigint,
        add column if not exists row_key jsonb,
        add column if not exists revived jsonb;
end if;

-- The first releases recorded the cause of a failure, and an erasure, only in the text. Version 17 has it in the column.
if exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine'
        and has_table_privilege(oid, 'update'))
    and not exists (select from pg_proc where pronamespace = to_regnamespace('postrider') and proname = 'schema_version'
        and substring(prosrc from '[0-9]+')::integer >= 17) then
    step := 'causes in the table postrider.quarantine';
    update postrider.quarantine set cause = 'erased'
    where detail = 'erased' and body is null and aggregate_id is null and cause is distinct from 'erased';
    update postrider.quarantine
    set cause = case
        when reason = 'follower' then 'follower'
        when reason in ('unrouted', 'unconfirmed') or reason = 'channel_closed' and detail ~ '^(not tried|[^:]*: 40[34] )' then 'route'
        else 'message' end
    where cause is null and state in ('parked', 'released');
end if;

-- A receipt says that the event of an outbox row was delivered or given up. The relay writes it before it acknowledges the
-- event, and deletes it after it has marked the row. Only outbox.published_at and outbox.delete_published use this table.
create table if not exists postrider.receipt (
    slot       text collate "C" not null,
    retry_at   timestamptz not null default '-infinity',  -- set if an attempt to mark the row has failed or had to wait
    commit_lsn pg_lsn not null default '0/0',   -- with index: the position that must be acknowledged first
    index      bigint not null default 0,
    id         uuid not null default gen_random_uuid(),
    row_key    jsonb not null,                  -- the row's table and key, and a hash of its content
    created_at timestamptz not null default now(),
    error      text,                            -- why the last attempt has failed
    primary key (slot, retry_at, commit_lsn, index, id)
) with (vacuum_truncate = false);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'receipt'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.receipt';
    comment on table postrider.receipt is 'Internal: the outbox rows that a relay still has to mark as published.';
end if;

-- Writes the receipt of a stored event in the transaction that finishes it, whichever release or command does that. A relay
-- deletes a waiting or scheduled row when it has delivered it. `postrider slot forget` also deletes such rows, but only after
-- the relay's record.
--
-- The function runs as its owner, so that no receipt is lost for lack of a privilege. The id finds the row if a migration has
-- replaced its key.
create or replace function postrider.issue_receipt() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
    insert into postrider.receipt (slot, commit_lsn, index, row_key)
    select old.slot, old.commit_lsn, old.index, jsonb_build_object('id', old.outbox_id) || old.row_key
    from postrider.relay r where r.slot = old.slot;
    if tg_op = 'DELETE' then
        return old;
    end if;
    new.row_key := null;
    return new;
end
$$;
comment on function postrider.issue_receipt() is 'Internal: writes the receipt of a stored event that is delivered or given up.';

revoke execute on function postrider.issue_receipt from public;

if not exists (select from pg_trigger t join pg_proc p on p.oid = t.tgfoid
    where p.pronamespace = to_regnamespace('postrider') and p.proname = 'issue_receipt' and t.tgenabled = 'O'
    having count(*) = 2) then
    step := 'triggers on the table postrider.quarantine';
    create or replace trigger receipt_on_update before update on postrider.quarantine for each row
        when (old.row_key is not null and new.state in ('delivered', 'discarded', 'cancelled'))
        execute function postrider.issue_receipt();
    create or replace trigger receipt_on_delete before delete on postrider.quarantine for each row
        when (old.row_key is not null and old.state in ('waiting', 'scheduled'))
        execute function postrider.issue_receipt();
end if;

-- The relay consults this table when a scheduled event is due, so a cancellation does not depend on the slot. Rows are
-- never updated.
create table if not exists postrider.cancellation (
    number    bigint generated always as identity primary key,
    outbox_id text not null,
    at        timestamptz not null default clock_timestamp(),
    reused    boolean not null default false  -- not a cancellation: the id was scheduled again after one
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'cancellation'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.cancellation';
    comment on table postrider.cancellation is 'Internal: the calls of postrider.cancel.';
end if;

-- The relay must be able to read it under any role. Access still requires USAGE on the schema.
grant select on postrider.cancellation to public;

-- The relay deletes a row once it can no longer cancel anything.
create table if not exists postrider.timer (
    key         bytea primary key,          -- a hash of the aggregate and the name, which can have any length
    outbox_id   uuid,                       -- the timer's latest event; null after a cancellation
    due_at      timestamptz,                -- that event's due time, until which a replay can schedule a copy of it
    previous_id uuid                        -- the event that it replaced
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'timer'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.timer';
    comment on table postrider.timer is 'Internal: the timers of postrider.schedule.';
end if;

-- The rows were there before the slot (`init --existing publish`), or a lost one had not delivered them (`recover`). The
-- table is empty once they are sent. Rows with numbers below 1 say of each table its schema, its name and its columns.
create table if not exists postrider.existing (
    slot   text not null,
    number bigint not null,
    outbox oid not null,
    types  oid[],
    cells  bytea[] not null,
    primary key (slot, number)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'existing'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.existing';
    comment on table postrider.existing is
        'Internal: copies of outbox rows that no slot will stream. They are sent in order, before anything else.';
end if;

-- An event time does not show when its row was written. For an outbox without insert_order, pruning learns that from the row's
-- transaction ID and this table.
create table if not exists postrider.clock (
    at         timestamptz primary key default clock_timestamp(),
    below      xid8 not null default pg_snapshot_xmin(pg_current_snapshot()),  -- all earlier transactions had ended by then
    written_by xid not null default pg_current_xact_id()::xid  -- differs from xmin in a copy, where "below" is meaningless
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'clock'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.clock';
    comment on table postrider.clock is 'Internal: the transaction IDs of past times, which show how old a row is.';
    -- After an upgrade, the event time alone decides about the existing rows, so that pruning does not pause.
    insert into postrider.clock (at) select '-infinity' where exists (select from postrider.relay) and not exists (select from postrider.clock);
end if;

create table if not exists postrider.pruned (
    outbox   text primary key,              -- the table's name, and its OID, which identifies it after a rename
    relation oid not null,
    latest   timestamptz not null           -- the latest time of a deleted event, as --since compares it
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'pruned'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.pruned';
    comment on table postrider.pruned is 'Internal: how far each outbox table has been pruned, for replay and verify.';
end if;

-- With this record, `postrider erase` finds the archives and former outbox tables that its configuration does not name.
create table if not exists postrider.payload_table (
    slot       text not null,
    name       text not null,               -- the table's name, and its OID, which identifies it after a rename
    relation   oid not null,
    is_archive boolean not null,
    written_by xid not null default pg_current_xact_id()::xid,  -- differs from xmin in a copy, where the OID is meaningless
    primary key (slot, name)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'payload_table'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.payload_table';
    comment on table postrider.payload_table is 'Internal: the tables that have received the payloads of each relay.';
end if;

grant select on postrider.payload_table to public;

create or replace function postrider.payload_tables() returns table (slot text, relation oid, is_archive boolean)
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return query select p.slot, t.id, p.is_archive from postrider.payload_table p,
        coalesce((select c.oid from pg_class c where c.oid = p.relation and c.relkind in ('r', 'p') and p.written_by = p.xmin),
            postrider.find_table(p.name)) t (id)
        where t.id is not null;
end
$$;
comment on function postrider.payload_tables is 'Internal: lists the tables of postrider.payload_table that still exist.';

-- Only a role that may read the relays' records can add a table, and only one that it may change itself, unless it may also
-- update those records. The call also refreshes the names and OIDs, and forgets the tables that were dropped.
create or replace function postrider.record_payload_tables(relay_slot text, outboxes text[], archive text) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    wanted postrider.payload_table[];
    is_locked boolean;
begin
    if not has_table_privilege(caller, 'postrider.relay', 'select') then
        return;
    end if;
    -- The first pass takes no lock, because most calls change nothing.
    foreach is_locked in array array[false, true] loop
        if is_locked then
            perform pg_advisory_xact_lock(hashtextextended('postrider payload tables', 0));
        end if;
        wanted := array(
            select row(relay_slot, t.relation::regclass::text, t.relation, bool_and(t.is_archive), null)::postrider.payload_table
            from (select p.relation, p.is_archive from postrider.payload_tables() p where p.slot = relay_slot
                union all
                select id, given.name is not distinct from archive
                from unnest(array_append(outboxes, archive)) given (name), postrider.find_table(given.name) id
                where id is not null and (has_table_privilege(caller, 'postrider.relay', 'update')
                    or has_table_privilege(caller, id, 'insert, delete'))) t
            group by t.relation);
        if not exists (select from unnest(wanted) w
            full join (select * from postrider.payload_table where slot = relay_slot and written_by = xmin) p using (name, relation)
            where w.slot is null or p.slot is null)
        then
            return;
        end if;
    end loop;
    delete from postrider.payload_table where slot = relay_slot;
    insert into postrider.payload_table (slot, name, relation, is_archive) select slot, name, relation, is_archive from unnest(wanted);
end
$$;
comment on function postrider.record_payload_tables is 'Internal: adds outbox tables and an archive to postrider.payload_table.';

grant execute on function postrider.payload_tables, postrider.record_payload_tables to public;

-- The configuration describes the consumers. With this record, a command notices that its configuration lacks one.
create table if not exists postrider.consumer (
    slot       text not null,
    name       text not null,
    queue      text not null,
    exchange   text,                              -- null for the relay's exchange
    bindings   text[] not null,
    partitions integer,
    has_inbox  boolean not null,
    started    boolean not null default false,    -- its queue has been bound, and no pattern awaits its history
    since      timestamptz,                       -- the earliest start of its patterns; null for all events
    holds_back text,                              -- why it held back the last attempt to prune
    complete_until timestamptz,                   -- another relay of the same table may prune only the rows before this time
    handled_until  timestamptz,                   -- when it handled the last of the pruned events, by its inbox's clock
    patterns   jsonb,                             -- for each pattern, the periods whose events it must have
    binding_owner text,                           -- the argument that marks this relay's bindings
    primary key (slot, name)
);

if exists (select from pg_class c where c.relnamespace = to_regnamespace('postrider') and c.relname = 'consumer'
    and not array(select attname::text from pg_attribute where attrelid = c.oid) @> '{complete_until, handled_until, patterns, binding_owner}') then
    step := 'columns of the table postrider.consumer';
    alter table postrider.consumer add column if not exists complete_until timestamptz,
        add column if not exists handled_until timestamptz,
        add column if not exists patterns jsonb, add column if not exists binding_owner text;
    -- Release 0.14.0 has one start for all patterns, which its commands can still move during the upgrade.
    update postrider.consumer c set patterns = (
        select jsonb_agg(jsonb_build_object('exchange', c.exchange, 'pattern', pattern, 'state', 'bound',
            'since_us', case when isfinite(c.since) then (extract(epoch from c.since) * 1000000)::bigint end))
        from unnest(c.bindings) pattern)
    where c.started and c.patterns is null;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'consumer'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.consumer';
    comment on table postrider.consumer is 'Internal: the consumers that the configuration of each relay describes.';
end if;

-- Any role may prune or verify. Access still requires USAGE on the schema.
grant select on postrider.clock to public;
grant select on postrider.consumer to public;
grant select on postrider.pruned to public;

-- The function keeps 32 rows for each doubling of the age, so the table stays below a thousand rows. A caller cannot choose
-- what is recorded.
create or replace function postrider.record_time() returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
    if not pg_try_advisory_xact_lock(hashtextextended('postrider clock', 0)) then
        return;
    end if;
    insert into postrider.clock default values on conflict do nothing;
    delete from postrider.clock where at in (
        select s.at from (
            select c.at, lead(c.at) over (order by c.at) as next from postrider.clock c where isfinite(c.at)) s,
            power(2, floor(log(2, greatest(extract(epoch from now() - s.at), 1))) - 5) width
        where floor(extract(epoch from s.at) / width) = floor(extract(epoch from s.next) / width));
end
$$;
comment on function postrider.record_time is 'Internal: adds the present to postrider.clock, and thins out its old rows.';

-- A call by a role that may not prune the table has no effect.
create or replace function postrider.record_pruned(outbox_oid oid, event_time timestamptz) returns void
language plpgsql strict security definer set search_path = pg_catalog, pg_temp as $$
declare
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
begin
    if has_table_privilege(caller, outbox_oid, 'delete') or outbox_oid = to_regclass('postrider.outbox')
        and has_function_privilege(caller, to_regproc('postrider.drop_outbox_partition'), 'execute')
    then
        insert into postrider.pruned as p values (outbox_oid::regclass::text, outbox_oid, least(event_time, now()))
        on conflict (outbox) do update set relation = excluded.relation, latest = greatest(p.latest, excluded.latest);
    end if;
end
$$;
comment on function postrider.record_pruned is 'Internal: records that events up to a time were deleted from an outbox table.';

grant execute on function postrider.record_time, postrider.record_pruned to public;

-- What is undelivered, by aggregate.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_undelivered') then
    step := 'index postrider.quarantine_undelivered';
    create index if not exists quarantine_undelivered on postrider.quarantine
        (slot, aggregate_key, commit_lsn, index) where state in ('parked', 'released');
end if;

-- What is to be sent, in the order of the log.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_released') then
    step := 'index postrider.quarantine_released';
    create index if not exists quarantine_released on postrider.quarantine
        (slot, commit_lsn, index) where state = 'released';
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_waiting') then
    step := 'index postrider.quarantine_waiting';
    create index if not exists quarantine_waiting on postrider.quarantine
        (slot, aggregate_key, commit_lsn, index) where state = 'waiting';
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_scheduled') then
    step := 'index postrider.quarantine_scheduled';
    create index if not exists quarantine_scheduled on postrider.quarantine
        (slot, due_at, commit_lsn, index) where state = 'scheduled';
end if;

-- By id, of any length.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_message_id') then
    step := 'index postrider.quarantine_message_id';
    create index if not exists quarantine_message_id on postrider.quarantine using hash (message_id);
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_outbox_id') then
    step := 'index postrider.quarantine_outbox_id';
    create index if not exists quarantine_outbox_id on postrider.quarantine using hash (outbox_id);
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'cancellation_outbox_id') then
    step := 'index postrider.cancellation_outbox_id';
    create index if not exists cancellation_outbox_id on postrider.cancellation using hash (outbox_id);
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'quarantine_row_key') then
    step := 'index postrider.quarantine_row_key';
    create index if not exists quarantine_row_key on postrider.quarantine using hash ((row_key -> 'key'));
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'receipt_row_key') then
    step := 'index postrider.receipt_row_key';
    create index if not exists receipt_row_key on postrider.receipt using hash ((row_key -> 'key'));
end if;

-- Finds the latest record of an id, however often the id was reused.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'cancellation_latest') then
    step := 'index postrider.cancellation_latest';
    create index if not exists cancellation_latest on postrider.cancellation (hashtextextended(outbox_id, 0), number);
end if;

-- The id consists of the time in milliseconds, the version, and the rest of a random UUID. Such ids are added at the end of
-- an index, whereas random ones change a different page each, which is then written to the WAL in full.
create or replace function postrider.uuidv7() returns uuid
language plpgsql parallel safe set search_path = pg_catalog, pg_temp as $$
begin
    return (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid;
end
$$;
comment on function postrider.uuidv7 is 'Returns a UUID of version 7, which begins with the current time.';

grant execute on function postrider.uuidv7 to public;

-- Adds the parameter due_at to the emit of an earlier release, which CREATE OR REPLACE cannot do. The owner and the
-- privileges are kept. If a view or a function depends on the old function, it is renamed instead of dropped.
if exists (select from pg_proc where pronamespace = to_regnamespace('postrider') and proname = 'emit' and pronargs = 15) then
    step := 'function postrider.emit';
    do $$
    declare
        parameters text := 'text, text, text, json, uuid, integer, jsonb, timestamptz, bigint, text, text, text, text, text, text';
        signature text := format('postrider.emit(%s, timestamptz)', parameters);
        earlier pg_catalog.pg_proc;
        statement text;
    begin
        select * into earlier from pg_catalog.pg_proc where oid = to_regprocedure(format('postrider.emit(%s)', parameters));
        if not found then
            return;
        end if;
        if to_regprocedure(signature) is null then
            execute format('create function postrider.emit(%s, due_at timestamptz default null) returns uuid language plpgsql as %L',
                pg_get_function_arguments(earlier.oid), earlier.prosrc);
            execute format('alter function %s owner to %s', signature, earlier.proowner::regrole);
            for statement in
                select format('%s on function %s %s %s %s', acl.verb, signature, acl.preposition,
                    coalesce(nullif(a.grantee, 0)::regrole::text, 'public'),
                    case when acl.step = 2 and a.is_grantable then 'with grant option' end)
                from pg_catalog.pg_proc p,
                    lateral (values (1, 'revoke all', 'from', p.proacl), (2, 'grant execute', 'to', earlier.proacl))
                        acl (step, verb, preposition, items),
                    aclexplode(coalesce(acl.items, acldefault('f', p.proowner))) a
                where p.oid = signature::regprocedure and p.proacl is distinct from earlier.proacl
                order by acl.step
            loop
                execute statement;
            end loop;
        end if;
        begin
            execute format('drop function postrider.emit(%s)', parameters);
        exception when dependent_objects_still_exist then
            execute format('alter function postrider.emit(%s) rename to emit_without_due_at', parameters);
            -- The body qualifies its parameters with the function's name.
            execute replace(pg_get_functiondef(earlier.oid), ' emit.', ' emit_without_due_at.');
        end;
    end
    $$;
end if;

-- The arguments are the table's columns, with the same types and defaults; name those after the payload. The body makes the
-- id, because the server would parse and plan a parameter's default for every call that is not prepared.
create or replace function postrider.emit(
    aggregate_type text,
    aggregate_id   text,
    event_type     text,
    payload        json,
    id             uuid default null,
    event_version  integer default 1,
    headers        jsonb default null,
    occurred_at    timestamptz default now(),
    aggregate_seq  bigint default null,
    correlation_id text default null,
    causation_id   text default null,
    traceparent    text default null,
    routing_key    text default null,
    exchange       text default null,
    content_type   text default null,
    due_at         timestamptz default null
) returns uuid language plpgsql as $$
declare
    reused_at timestamptz;
    seqscan text;
    was_cancelled boolean;
begin
    -- A body is not checked against the server's functions when a dump is restored, so it may name one of PostgreSQL 18.
    if pg_catalog.current_setting('server_version_num')::integer >= 180000 then
        emit.id := coalesce(emit.id, pg_catalog.uuidv7());
    else
        -- The names are qualified, because the function runs with its caller's search path.
        emit.id := coalesce(emit.id, (
            pg_catalog.lpad(pg_catalog.to_hex(
                pg_catalog.floor(pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000)::bigint), 12, '0')
            || '7' || pg_catalog.substr(pg_catalog.gen_random_uuid()::text, 16))::uuid);
    end if;
    -- This statement does not name due_at, which the outbox of an earlier release lacks.
    if emit.due_at is null then
        insert into postrider.outbox (
            id, aggregate_type, aggregate_id, event_type, event_version, payload, headers, occurred_at,
            aggregate_seq, correlation_id, causation_id, traceparent, routing_key, exchange, content_type)
        values (
            emit.id, emit.aggregate_type, emit.aggregate_id, emit.event_type, emit.event_version, emit.payload,
            emit.headers, emit.occurred_at, emit.aggregate_seq, emit.correlation_id, emit.causation_id,
            emit.traceparent, emit.routing_key, emit.exchange, emit.content_type);
        return emit.id;
    end if;
    if emit.aggregate_seq is not null then
        raise invalid_parameter_value using
            message = 'an event cannot have both due_at and aggregate_seq',
            detail = 'A scheduled event is sent outside its aggregate''s order, so an inbox would wait for its number.',
            hint = 'Omit aggregate_seq, and do not reserve a number for this event.';
    end if;
    if not exists (select from pg_catalog.pg_attribute a
            where a.attrelid = 'postrider.outbox'::regclass and a.attname = 'due_at') then
        raise undefined_column using message = 'postrider.outbox has no column due_at; to schedule events, run: '
            'alter table postrider.outbox add column due_at timestamptz';
    end if;
    -- A plan that was cached while the table was small would keep scanning it. A SET clause on the function would also
    -- apply to the triggers of the outbox.
    seqscan := current_setting('enable_seqscan');
    perform set_config('enable_seqscan', 'off', true);
    was_cancelled := exists (select from postrider.cancellation c where c.outbox_id = emit.id::text and not c.reused);
    perform set_config('enable_seqscan', seqscan, true);
    -- An earlier cancellation of this id does not apply to the new event. Without insert_order, a backfill takes
    -- occurred_at for the commit time, so the default occurred_at must not precede this record.
    if was_cancelled then
        insert into postrider.cancellation (outbox_id, reused) values (emit.id::text, true) returning at into reused_at;
        if emit.occurred_at = now() then
            emit.occurred_at := reused_at;
        end if;
    end if;
    insert into postrider.outbox (
        id, aggregate_type, aggregate_id, event_type, event_version, payload, headers, occurred_at,
        correlation_id, causation_id, traceparent, routing_key, exchange, content_type, due_at)
    values (
        emit.id, emit.aggregate_type, emit.aggregate_id, emit.event_type, emit.event_version, emit.payload,
        emit.headers, emit.occurred_at, emit.correlation_id, emit.causation_id,
        emit.traceparent, emit.routing_key, emit.exchange, emit.content_type, emit.due_at);
    return emit.id;
end
$$;
comment on function postrider.emit(text, text, text, json, uuid, integer, jsonb, timestamptz, bigint, text, text, text,
    text, text, text, timestamptz) is
    'Writes an event in the caller''s transaction, with the caller''s rights on the table, and returns its id.';

-- A cancellation has no effect on any other event. A UUID is also recorded in the form in which PostgreSQL prints it.
create or replace function postrider.cancel(id anycompatible) returns void
language plpgsql set enable_seqscan = off set enable_sort = off set jit = off as $$
declare
    given text := id::text;
    -- The relay reads the id in the output format of its type. For char(n), that format keeps the padding and the cast
    -- removes it.
    printed text := case when given is not null then nullif(format('%s', id), given) end;
    digits text := translate(given, '{-}', '');
    spelling text;
    hash bigint;
begin
    foreach spelling in array array[
        given, printed, case when digits ~ '^[0-9a-fA-F]{32}$' then nullif(digits::uuid::text, given) end]
    loop
        continue when spelling is null;
        -- An event that is already cancelled needs no second record. At higher isolation levels, the snapshot could
        -- miss that the id has been reused since. The hash is bounded instead of compared, so that only its index
        -- provides the order.
        if current_setting('transaction_isolation') = 'read committed' then
            hash := hashtextextended(spelling, 0);
            continue when (
                select not c.reused from postrider.cancellation c
                where hashtextextended(c.outbox_id, 0) between hash and hash and c.outbox_id = spelling
                order by hashtextextended(c.outbox_id, 0) desc, c.number desc limit 1);
        end if;
        insert into postrider.cancellation (outbox_id) values (spelling);
    end loop;
end
$$;
comment on function postrider.cancel(anycompatible) is
    'Cancels the scheduled event whose outbox row has this id, if the caller commits before the event is due.';

-- The row lock makes concurrent callers take turns in the order of their commits.
create or replace function postrider.replace_timer(aggregate_type text, aggregate_id text, name text, id uuid, due timestamptz)
returns void language plpgsql set enable_seqscan = off as $$
declare
    timer_key bytea := sha256(convert_to(array[aggregate_type, aggregate_id, name]::text,
        case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end));
    place tid := nullif(current_setting('postrider.last_timer', true), '');
    previous uuid;
begin
    -- If a transaction changes one timer many times, the index leads to all its versions. The location of the last
    -- row that the transaction wrote leads to the current one.
    if place is not null then
        update postrider.timer t set outbox_id = id, due_at = due, previous_id = t.outbox_id
        where t.ctid = place and (t.key = timer_key) is true returning t.ctid, t.previous_id into place, previous;
    end if;
    if place is null then
        insert into postrider.timer as t (key, outbox_id, due_at) values (timer_key, id, due)
        on conflict (key) do update set outbox_id = id, due_at = due, previous_id = t.outbox_id
        returning t.ctid, t.previous_id into place, previous;
    end if;
    perform set_config('postrider.last_timer', place::text, true);
    if previous is not null then
        perform postrider.cancel(previous);
    end if;
end
$$;
comment on function postrider.replace_timer(text, text, text, uuid, timestamptz) is
    'Internal: makes an event the pending one of a timer, and cancels its previous event. Use schedule and cancel.';

create or replace function postrider.cancel(aggregate_type text, aggregate_id text, name text) returns void
language plpgsql as $$
begin
    perform postrider.replace_timer(aggregate_type, aggregate_id, name, null, null);
end
$$;
comment on function postrider.cancel(text, text, text) is 'Cancels the pending event of a timer, if there is one.';

-- A timer is identified by its aggregate and its name, which defaults to the event type. The arguments after the name are
-- those of emit.
create or replace function postrider.schedule(
    aggregate_type text,
    aggregate_id   text,
    event_type     text,
    payload        json,
    due_at         timestamptz,
    name           text default null,
    id             uuid default null,
    event_version  integer default 1,
    headers        jsonb default null,
    occurred_at    timestamptz default now(),
    aggregate_seq  bigint default null,
    correlation_id text default null,
    causation_id   text default null,
    traceparent    text default null,
    routing_key    text default null,
    exchange       text default null,
    content_type   text default null
) returns uuid language plpgsql as $$
begin
    if due_at is null then
        raise null_value_not_allowed using message = 'due_at must not be null',
            hint = 'Use postrider.emit to send an event at once, or postrider.cancel to stop a timer.';
    end if;
    id := coalesce(id,
        (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid);
    perform postrider.replace_timer(aggregate_type, aggregate_id, coalesce(name, event_type), id, due_at);
    return postrider.emit(aggregate_type, aggregate_id, event_type, payload, id, event_version, headers, occurred_at,
        aggregate_seq, correlation_id, causation_id, traceparent, routing_key, exchange, content_type, due_at);
end
$$;
comment on function postrider.schedule(text, text, text, json, timestamptz, text, uuid, integer, jsonb, timestamptz, bigint,
    text, text, text, text, text, text) is
    'Writes an event that is sent at due_at, cancels the pending event of the same timer, and returns the new id.';

create or replace function postrider.active_session(relay_name text) returns text
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
    if exists (select from postrider.relay r where r.slot = relay_name and r.source = 'polling') then
        return (select encode(sha256(convert_to(p.holder, 'UTF8')), 'hex') from postrider.poller p
            where p.slot = relay_name and postrider.is_leased(p));
    end if;
    return (select s.active_pid || '/' || extract(epoch from pg_postmaster_start_time()) from pg_replication_slots s
        where s.slot_name = relay_name and s.database = current_database());
end
$$;
comment on function postrider.active_session is
    'Internal: identifies the session that holds the slot or the lease, or returns null if there is none.';

grant execute on function postrider.active_session to public;

-- Applies an operator's decision to stored events, and announces it to the relay in postrider.command. The decision covers the
-- parked and released events that hold the given aggregates back, and the events at the given positions. "source_end" is only
-- copied to the requests. The results are the ids of the requests, and the number of changed rows.
--
-- The function runs as its owner, because operators may not change a row's state themselves. A caller chooses only the relay,
-- the rows and one of the five transitions below. No argument becomes SQL, and no message is changed or returned.
--
-- The helpers follow this function. They run as their caller, so they give no privilege to a role that calls them directly.
-- They inherit the planner settings, and their parameter "decision" is the variable of that name.
create or replace function postrider.decide(relay_name text, action text, aggregates bytea[], commit_lsns pg_lsn[],
    indexes bigint[], source_end pg_lsn, out requests bigint[], out changed bigint)
language plpgsql security definer set search_path = pg_catalog, pg_temp
set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
    decision record;
    part record;
    request bigint;
    sender text;
    part_rows bigint;
begin
    select t.name, t.old_states::text[], t.new_state, t.verb, relay_name as relay, source_end as before,
        null::jsonb as seen,    -- the relay's decisions_seen
        null::text as session   -- the relay's session, if it may have loaded a row
    into decision
    from (values
        ('retry',   '{parked, scheduled}',                    'released',  'retry'),
        ('park',    '{released}',                             'parked',    'park'),
        ('discard', '{parked, released}',                     'discarded', 'discard'),
        ('cancel',  '{scheduled}',                            'cancelled', 'discard'),
        ('erase',   '{parked, released, waiting, scheduled}', 'discarded', 'discard')) t (name, old_states, new_state, verb)
    where t.name = action;
    if not found then
        raise invalid_parameter_value using message = format('unknown action %L', action),
            hint = 'Use retry, park, discard, cancel or erase.';
    end if;
    requests := '{}';
    changed := 0;
    if coalesce(cardinality(aggregates), 0) + coalesce(cardinality(commit_lsns), 0) = 0 then
        return;
    end if;

    -- Each of the relay's transactions on the quarantine takes this lock too. A switch of the source replaces the row,
    -- so a statement that has waited for the switch finds none. A relay that has no row at all cannot be running.
    for attempt in 1..2 loop
        select r.decisions_seen into decision.seen from postrider.relay r where r.slot = relay_name for update;
        exit when found;
    end loop;
    -- A relay writes its session to decisions_seen, under that lock, before it loads a row. One that is still starting
    -- therefore finds the rows as this decision leaves them.
    if postrider.active_session(relay_name) = decision.seen ->> 'session' then
        decision.session := decision.seen ->> 'session';
    end if;

    for part in select * from postrider.split_decision(aggregates, commit_lsns, indexes) loop
        request := nextval(pg_get_serial_sequence('postrider.command', 'id'));
        -- This must look at the states before they change.
        sender := postrider.possible_sender(decision, part);
        part_rows := postrider.change_states(decision, part, request);
        perform postrider.announce_decision(decision, part, request, sender, applied => part_rows);
        requests := requests || request;
        changed := changed + part_rows;
    end loop;
    update postrider.relay r set last_decision = request where r.slot = relay_name;
end
$$;

-- Up to version 14, the function had another helper.
if exists (select from pg_proc where pronamespace = to_regnamespace('postrider') and proname = 'decide_for_old_relay') then
    step := 'function postrider.decide';
    drop function postrider.decide_for_old_relay;
end if;
comment on function postrider.decide is
    'Internal: applies an operator''s decision to the stored events of one relay. Use the postrider commands.';

revoke execute on function postrider.decide from public;

-- Each row is the "part" of a decision that goes into one request. It has at most 1,000 aggregate keys and positions.
create or replace function postrider.split_decision(aggregates bytea[], commit_lsns pg_lsn[], positions bigint[])
returns table (keys bytea[], lsns pg_lsn[], indexes bigint[])
language sql immutable set search_path = pg_catalog, pg_temp as $$
    with entries (key, commit_lsn, index) as (
        select k, null::pg_lsn, null::bigint from unnest(aggregates) k
        union all
        select null, * from unnest(commit_lsns, positions))
    select array_agg(e.key) filter (where e.key is not null),
        array_agg(e.commit_lsn) filter (where e.key is null),
        array_agg(e.index) filter (where e.key is null)
    from (select *, (row_number() over () - 1) / 1000 as part from entries) e
    group by e.part order by e.part
$$;
comment on function postrider.split_decision is 'Internal: divides the events of a decision among its requests.';

-- The decision may come too late for an event that the relay has in memory, which becomes delivered if the broker confirms it.
-- If the request names such a sender, the command therefore waits until relay.decisions_seen has the request.
create or replace function postrider.possible_sender(decision record, part record) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    -- A retry stops no event.
    if decision.session is null or decision.name = 'retry' then
        return null;
    end if;
    -- Each "offset 0" makes the server look the entries up one by one.
    perform from (
        select q.* from unnest(part.keys) k, lateral (
            select q.state, q.due_at, q.command_id from postrider.quarantine q
            where q.slot = decision.relay and q.aggregate_key = k and q.state in ('parked', 'released') offset 0) q
        union all
        select q.* from unnest(part.lsns, part.indexes) n (commit_lsn, index), lateral (
            select q.state, q.due_at, q.command_id from postrider.quarantine q
            where (q.slot, q.commit_lsn, q.index) = (decision.relay, n.commit_lsn, n.index) offset 0) q) q
    -- The relay loads released, waiting and due rows.
    where q.state in ('released', 'waiting') or (q.state = 'scheduled' and q.due_at <= clock_timestamp())
        -- It keeps a row until it has seen the earlier decision that stopped it, and the broker has answered.
        or q.command_id > (decision.seen ->> 'id')::bigint or decision.seen -> 'unsettled' @> to_jsonb(q.command_id)
    limit 1;
    return case when found then decision.session end;
end
$$;
comment on function postrider.possible_sender is
    'Internal: returns the relay''s session if it may have loaded one of the events of a decision, and otherwise null.';

-- With the planner settings of decide, a statement for each entry uses an index whatever the table's statistics say.
create or replace function postrider.change_states(decision record, part record, request bigint, out changed bigint)
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    entry record;
    entry_rows bigint;
begin
    changed := 0;
    -- An aggregate stands for its quarantined events, except those that do not hold their aggregate back.
    for entry in select unnest(part.keys) as key loop
        update postrider.quarantine q set state = decision.new_state, command_lsn = null, command_index = null,
            command_id = request, changed_by = session_user, changed_at = now()
        where q.slot = decision.relay and q.aggregate_key = entry.key and q.state in ('parked', 'released')
            and q.scope = 'key' and q.state = any (decision.old_states);
        get diagnostics entry_rows = row_count;
        changed := changed + entry_rows;
    end loop;
    for entry in select unnest(part.lsns) as commit_lsn, unnest(part.indexes) as index loop
        update postrider.quarantine q set state = decision.new_state, command_lsn = null, command_index = null,
            command_id = request, changed_by = session_user, changed_at = now()
        where (q.slot, q.commit_lsn, q.index) = (decision.relay, entry.commit_lsn, entry.index)
            and q.state = any (decision.old_states);
        get diagnostics entry_rows = row_count;
        changed := changed + entry_rows;
    end loop;
end
$$;
comment on function postrider.change_states is
    'Internal: gives the rows of a decision their new state, and returns their number.';

-- "applied" is the number of rows that were changed. Its presence tells the relay that it need not change any itself.
create or replace function postrider.announce_decision(decision record, part record, request bigint, sender text, applied bigint)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    insert into postrider.command (id, verb, argument) overriding system value
    values (request, decision.verb, jsonb_strip_nulls(jsonb_build_object(
        'slot', decision.relay,
        'before', decision.before,
        'aggregates', array(select encode(k, 'hex') from unnest(part.keys) k),
        'positions', array(select n.commit_lsn::text || '/' || n.index from unnest(part.lsns, part.indexes) n (commit_lsn, index)),
        'applied', applied,
        'sender', sender)));
end
$$;
comment on function postrider.announce_decision is 'Internal: writes the request through which the relay learns of a decision.';

-- Privileges on the tables control access, even where EXECUTE is not granted by default.
grant execute on function postrider.split_decision, postrider.possible_sender, postrider.change_states,
    postrider.announce_decision to public;

-- `postrider erase` calls this function. An undelivered row becomes discarded. The row itself stays, so that the event is
-- not sent if the slot resends it.
create or replace function postrider.erase(slots text[], commit_lsns pg_lsn[], indexes bigint[]) returns bigint
language sql security definer set search_path = pg_catalog, pg_temp as $$
    select postrider.decide(n.slot, 'erase', null, array_agg(n.commit_lsn), array_agg(n.index), null)
    from unnest(slots, commit_lsns, indexes) n (slot, commit_lsn, index)
    join postrider.quarantine q using (slot, commit_lsn, index)
    where q.state <> 'delivered'
    group by n.slot order by n.slot;

    with erased as (
        update postrider.quarantine q
        set cause = 'erased', detail = 'erased',
            aggregate_type = null, aggregate_id = null, exchange = null, routing_key = null, correlation_id = null,
            headers = case when q.headers::text like '%"postrider_replay"%' then '{"postrider_replay": true}' else '{}' end::json,
            body = null, outbox_row = null, further = null, changed_at = now(), changed_by = session_user
        from unnest(slots, commit_lsns, indexes) n (slot, commit_lsn, index)
        where (q.slot, q.commit_lsn, q.index) = (n.slot, n.commit_lsn, n.index)
        returning 1)
    select count(*) from erased
$$;
comment on function postrider.erase is
    'Internal: removes the message and the aggregate''s name from quarantine rows, and returns their number.';

revoke execute on function postrider.erase from public;

-- `postrider erase` calls this function. The relay reads the request before the first event of each session, and no task
-- stores such an event after this commit. A polling relay compares times instead of positions, because a recovery gives its
-- unread events new positions.
--
-- The caller waits for the "sender" as it does after postrider.decide. If the broker has confirmed some of the events
-- meanwhile, decisions_seen then has their number in "delivered", under the request's id.
--
-- The result is false if the relay ignores erasures, because it may not read the requests. Each session says so in
-- decisions_seen, and a relay that has said nothing is assumed to follow them.
create or replace function postrider.erase_unstored(relay_name text, ids text[], aggregates bytea[]) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
    relay postrider.relay;
    sender text;
    is_followed boolean;
    request bigint;
begin
    -- A switch of the source replaces the row, so a statement that has waited for the switch finds none.
    for attempt in 1..2 loop
        select * into relay from postrider.relay r where r.slot = relay_name for update;
        exit when found;
    end loop;
    if relay.slot is null then
        return true;
    end if;
    is_followed := coalesce(relay.decisions_seen @> '{"erasures": true}', true);
    -- A relay that has yet to record its session has no event in memory.
    if is_followed and postrider.active_session(relay_name) = relay.decisions_seen ->> 'session' then
        sender := relay.decisions_seen ->> 'session';
    end if;

    insert into postrider.command (verb, argument)
    values ('discard', jsonb_strip_nulls(jsonb_build_object(
        'slot', relay_name,
        'applied', 0,
        'sender', sender,
        'erasure', jsonb_build_object(
            'ids', coalesce(ids, '{}'),
            'aggregates', array(select encode(k, 'hex') from unnest(aggregates) k)) || case
            when relay.source = 'polling' then
                jsonb_build_object('until_us', (extract(epoch from clock_timestamp()) * 1000000)::bigint)
            else jsonb_build_object('before', pg_current_wal_insert_lsn(),
                'cluster', (select system_identifier::text from pg_control_system())) end)))
    returning id into request;
    update postrider.relay r set last_decision = request where r.slot = relay_name;
    return is_followed;
end
$$;
comment on function postrider.erase_unstored is
    'Internal: makes one relay drop the committed but unstored events with the given ids or aggregates.';

revoke execute on function postrider.erase_unstored from public;

-- `postrider scheduled cancel` calls this function. Unlike postrider.cancel, it leaves other relays and replays of the same
-- event alone.
create or replace function postrider.cancel_stored(slot_name text, commit_lsns pg_lsn[], indexes bigint[]) returns bigint
language sql security definer set search_path = pg_catalog, pg_temp as $$
    select changed from postrider.decide(slot_name, 'cancel', null, commit_lsns, indexes, null)
$$;
comment on function postrider.cancel_stored is
    'Internal: cancels the given scheduled rows of one relay, and returns their number.';

revoke execute on function postrider.cancel_stored from public;

-- The last four columns describe the message that a relay with the default configuration publishes. Two columns are read
-- through JSON, because an older outbox lacks them.
create or replace function postrider.emitted()
returns table (number bigint, id uuid, aggregate_type text, aggregate_id text, event_type text, body text,
    due_us bigint, cancelled boolean, correlation_id text, exchange text, routing_key text, content_type text, headers jsonb)
language plpgsql stable as $$
begin
    return query
    select row_number() over (order by t.written, o.ctid), o.id, o.aggregate_type, o.aggregate_id, o.event_type,
        o.payload::text,
        -- An infinite time is limited to the years that every client can represent.
        case when t.due is not null then
            (extract(epoch from least(greatest(t.due, '0001-01-02 00:00Z'), '9999-12-31 00:00Z')) * 1000000)::bigint end,
        coalesce(t.due > t.written and (
            select not c.reused from postrider.cancellation c
            where c.outbox_id = o.id::text and case when c.reused then c.at <= t.written else c.at < t.due end
            order by c.number desc limit 1), false),
        o.correlation_id, coalesce(o.exchange, 'postrider'),
        coalesce(o.routing_key, o.aggregate_type || '.' || o.event_type), coalesce(o.content_type, 'application/json'),
        jsonb_strip_nulls(coalesce(nullif(o.headers, 'null'), '{}') || jsonb_build_object(
            'aggregate_type', o.aggregate_type, 'aggregate_id', o.aggregate_id, 'event_version', o.event_version,
            'aggregate_seq', o.aggregate_seq, 'causation_id', o.causation_id, 'traceparent', o.traceparent,
            'occurred_at', to_char(o.occurred_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')))
    from postrider.outbox o, to_json(o) j, lateral (
        select (j ->> 'due_at')::timestamptz as due,
            coalesce(timestamptz 'epoch' + (j ->> 'insert_order')::bigint * interval '1 microsecond', o.occurred_at) as written) t
    order by 1;
end
$$;
comment on function postrider.emitted() is 'Returns the events in postrider.outbox, for an application''s tests.';

-- Raise the version in each release that changes a file other than those of the inbox.
create or replace function postrider.schema_version() returns integer language sql immutable as $$ select 19 $$;
comment on function postrider.schema_version() is
    'Returns the version of the objects in this schema, except those of the inbox.';

-- The statements end here.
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
