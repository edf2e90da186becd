-- The polling source, for databases without logical replication. `postrider init --source polling` installs this file
-- after schema.sql and coverage.sql, and then calls postrider.start_polling.
--
-- A deferred trigger copies each new outbox row to postrider.captured while its transaction commits. The copy's
-- sequence number is the event's position. Transactions can become visible in another order than they were numbered,
-- so the relay reads up to a number only after every transaction that could hold a lower one has ended.

-- Events and operator requests that are not yet delivered or quarantined.
create table if not exists postrider.captured (
    slot    text collate "C" not null,
    seq     bigint generated always as identity (cache 1),  -- with a cache, sessions would number out of order
    outbox  integer not null,       -- an index into poller.tables, or 0 for postrider.command
    at      timestamptz not null default clock_timestamp(),
    columns text not null,          -- the name and base type OID of each column, in record syntax; type 0 is not sent
    cells   text not null,          -- the row, in record syntax
    primary key (slot, seq)
) with (vacuum_truncate = false);   -- truncation takes a lock that would delay commits

-- The lease and position of each polling relay. They are not in postrider.relay, whose row a quarantine job can lock
-- for minutes.
create table if not exists postrider.poller (
    slot         text primary key,
    holder       text,              -- "process/session" of the relay that has the lease
    holder_pid   integer,           -- its server process, unless it connects through a pooler
    server_start timestamptz,       -- a restart, failover or restore ends the lease, even if a pooler hides it
    lease_until  timestamptz,
    seen         bigint not null,   -- no relay has read beyond this number
    confirmed    bigint not null,   -- every lower number is delivered or quarantined
    tables       text[] not null default '{}'  -- every table that has had a trigger; unlike OIDs, names survive a restore
);

-- Capturing rows

create or replace function postrider.base_type(type oid) returns oid
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return coalesce((select postrider.base_type(t.typbasetype) from pg_type t where t.oid = type and t.typtype = 'd'), type);
end
$$;

-- The trigger. Its arguments are the slot and the table's number. The settings make it print values exactly as the
-- relay's replication session does.
create or replace function postrider.capture() returns trigger
language plpgsql security definer
set search_path = pg_catalog, pg_temp set datestyle = 'ISO' set intervalstyle = 'postgres' set timezone = 'UTC'
set extra_float_digits = 1 set bytea_output = 'hex' set lc_monetary = 'C' set quote_all_identifiers = off as $$
declare
    layout text;
    altered boolean;
    name text;
    type oid;
begin
    select string_agg(replace(quote_ident(a.attname), chr(92), repeat(chr(92), 2)) || ',' || case
            when a.attgenerated <> '' then 0 when a.atttypid < 10000 then a.atttypid
            else postrider.base_type(a.atttypid) end::text, ','),
        bool_or(a.xmax <> '0'::xid)
    into layout, altered from (
        select attname, atttypid, attgenerated, xmax from pg_attribute
        where attrelid = tg_relid and attnum > 0 and not attisdropped order by attnum) a;
    -- At higher isolation levels, the query above misses DDL that committed after the snapshot was taken.
    if current_setting('transaction_isolation') <> 'read committed' then
        if altered or not exists (select from pg_class where oid = tg_relid and xmax = '0'::xid) then
            layout := null;
            for number in 1 .. 1600 loop
                name := (pg_identify_object_as_address('pg_class'::regclass, tg_relid, number)).object_names[3];
                exit when name is null;
                continue when name = format('........pg.dropped.%s........', number);
                -- COALESCE with an untyped NULL reduces a domain to its base type.
                execute format('select pg_typeof(coalesce(($1).%I, null))::oid', name) into type using new;
                if exists (select from pg_attribute where attrelid = tg_relid and attnum = number and attgenerated <> '') then
                    type := 0;
                end if;
                layout := concat_ws(',', layout, replace(quote_ident(name), chr(92), repeat(chr(92), 2)), type);
            end loop;
        end if;
    end if;
    insert into postrider.captured (slot, outbox, columns, cells)
    values (tg_argv[0], tg_argv[1]::integer, '(' || layout || ')', format('%s', new));
    return null;
end
$$;

-- Lists the triggers of a slot, or of all slots if it is null, including their copies on partitions.
create or replace function postrider.capture_triggers(slot_name text)
returns table (relation oid, name name, number integer, id oid, version xid, inherited boolean, intact boolean, owner text)
language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off as $$
begin
    return query
        select t.tgrelid, t.tgname, arguments[2]::integer, t.oid, t.xmin, t.tgparentid <> 0,
            t.tgenabled = 'A' and t.tginitdeferred and t.tgtype = 5 and t.tgqual is null, arguments[1]
        from pg_depend d join pg_trigger t on t.oid = d.objid,
            string_to_array(encode(t.tgargs, 'escape'), chr(92) || '000') arguments
        where d.refclassid = 'pg_proc'::regclass and d.refobjid = to_regproc('postrider.capture')
            and d.classid = 'pg_trigger'::regclass and arguments[1] = coalesce(slot_name, arguments[1]);
end
$$;

-- The counterpart of observe_coverage: here a row reaches the relay through the triggers instead of the publication.
create or replace function postrider.observe_capture(slot_name text, tables text[], recorded jsonb) returns jsonb
language sql stable set search_path = pg_catalog, pg_temp set jit = off as $$
    with triggers as materialized (select * from postrider.capture_triggers(slot_name))
    select coalesce(jsonb_object_agg(e.key, jsonb_strip_nulls(e.value || jsonb_build_object(
        'storage', 0,
        'links', jsonb_build_array(jsonb_build_array('trigger', root.id, root.version)) || (e.value -> 'links')
            || case when own.inherited then jsonb_build_array(jsonb_build_array('partition', own.relation, own.version))
                else '[]' end,
        'problem', case when own.intact is not true then 'uncaptured' end))), '{}')
    from jsonb_each(postrider.observe_coverage(null, tables, recorded)) e
    left join triggers root on root.relation = (e.value ->> 'root')::oid
    left join triggers own on own.relation = e.key::oid
$$;

-- The lease

create or replace function postrider.has_lease(poller postrider.poller, holder text) returns boolean
language sql stable as $$
    select (($1).holder = $2 and ($1).server_start = pg_catalog.pg_postmaster_start_time()) is true
$$;

-- Whether the holder may still be running. Correctness does not depend on this: a replaced holder fails has_lease.
create or replace function postrider.is_leased(poller postrider.poller) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    perform pg_stat_clear_snapshot();
    return postrider.has_lease(poller, poller.holder) and poller.lease_until > clock_timestamp()
        and (poller.holder_pid is null or exists (select from pg_stat_activity a where a.pid = poller.holder_pid));
end
$$;

-- Takes the lease unless another process has it. Returns the slot's row in either case.
create or replace function postrider.acquire_lease(slot_name text, new_holder text, lease interval, pooled boolean)
returns postrider.poller language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = '4s' as $$
declare
    state postrider.poller;
begin
    select * into strict state from postrider.poller where slot = slot_name;
    if split_part(state.holder, '/', 1) = split_part(new_holder, '/', 1) or not postrider.is_leased(state) then
        -- Wait for a quarantine job of the previous holder.
        perform from postrider.relay where slot = slot_name for update;
        update postrider.poller p set holder = new_holder, holder_pid = case when not pooled then pg_backend_pid() end,
            server_start = pg_postmaster_start_time(), lease_until = clock_timestamp() + lease
        where p.slot = slot_name and (p.holder, p.lease_until) is not distinct from (state.holder, state.lease_until);
        select * into strict state from postrider.poller where slot = slot_name;
    end if;
    return state;
end
$$;

-- Reading

-- Describes the open transactions that have taken a number, by virtual transaction ID. nextval locks the sequence
-- until the transaction ends.
create or replace function postrider.capture_writers() returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    return (
        select coalesce(jsonb_object_agg(l.virtualtransaction, coalesce('pid ' || l.pid, (
            select format('the prepared transaction %L', p.gid)
            from pg_locks x join pg_prepared_xacts p on p.transaction = x.transactionid
            where x.virtualtransaction = l.virtualtransaction limit 1), 'a prepared transaction')), '{}')
        from pg_locks l
        where l.relation = 'postrider.captured_seq_seq'::regclass and l.mode = 'RowExclusiveLock'
            and l.database = (select oid from pg_database where datname = current_database()));
end
$$;

-- One round: renews the lease, deletes the rows below "acknowledged", and looks for rows above "safe". Returns the
-- highest visible number, the writers that may still hold a lower one, and whether one of the "awaited" writers of an
-- earlier round is among them. An idle round writes only if the lease is due. A lease of 0 releases it.
create or replace function postrider.poll(slot_name text, holder_name text, lease interval, acknowledged bigint,
    safe bigint, awaited text[])
returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp set lock_timeout = '4s' set plan_cache_mode = force_generic_plan
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    state postrider.poller;
    highest bigint;
    writers jsonb := '{}';
    blocked boolean := false;
begin
    select * into state from postrider.poller where slot = slot_name;
    if not postrider.has_lease(state, holder_name) or state.seen < safe then
        raise exception 'this relay no longer has the lease';
    elsif (select last_value from postrider.captured_seq_seq) < state.seen then
        raise exception 'the sequence of postrider.captured was reset';
    end if;
    highest := coalesce(
        (select seq from postrider.captured where slot = slot_name and seq > state.seen order by seq desc limit 1), state.seen);
    if highest > safe then
        writers := postrider.capture_writers();
        -- Crash recovery renames a prepared transaction to -1/xid, so it may be one of the awaited writers.
        blocked := writers ?| awaited or (awaited <> '{}' and writers @? '$.keyvalue() ? (@.key starts with "-1/")');
    end if;
    if (highest > safe and not blocked) or acknowledged > state.confirmed or lease = '0'
            or state.lease_until < clock_timestamp() + lease * 0.8 then
        -- This commit also flushes the writers' asynchronous commits, so a crash cannot undo a published event.
        set local synchronous_commit = on;
        update postrider.poller p
        set lease_until = clock_timestamp() + lease, seen = highest, confirmed = greatest(confirmed, acknowledged),
            holder = case when lease > '0' then holder end
        where p.slot = slot_name and postrider.has_lease(p, holder_name);
        if not found then
            raise exception 'this relay no longer has the lease';
        end if;
        delete from postrider.captured where slot = slot_name and seq >= state.confirmed and seq < acknowledged;
    end if;
    return jsonb_build_object('seen', highest, 'writers', writers, 'blocked', blocked);
end
$$;

-- Text that has no UTF-8 form keeps its bytes, so that one row cannot block the others.
create or replace function postrider.to_utf8(printed text) returns bytea
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return convert_to(printed, 'UTF8');
exception when untranslatable_character then
    return convert_to(printed, 'SQL_ASCII');
end
$$;

-- Returns the next rows in the range (after, safe]: at least one if there is any, and about max_bytes at most.
-- "columns" is null if it equals that of the previous row. The table's statistics are usually stale, so the plan is forced.
create or replace function postrider.read_captured(slot_name text, holder_name text, after bigint, safe bigint,
    max_rows bigint, max_bytes bigint)
returns table (seq bigint, outbox integer, at timestamptz, columns text, cells bytea) language plpgsql stable
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    convert boolean := current_setting('server_encoding') not in ('UTF8', 'SQL_ASCII');
begin
    if not exists (select from postrider.poller p
            where p.slot = slot_name and postrider.has_lease(p, holder_name) and p.seen >= safe) then
        raise exception 'this relay no longer has the lease';
    end if;
    return query
        select page.seq, page.outbox, page.at, page.columns,
            case when convert then postrider.to_utf8(page.cells) else convert_to(page.cells, 'SQL_ASCII') end
        from (
            select c.seq, c.outbox, c.at, nullif(c.columns, lag(c.columns) over earlier) as columns, c.cells,
                sum(octet_length(c.cells)) over earlier - octet_length(c.cells) as bytes_before
            from postrider.captured c where c.slot = slot_name and c.seq > after and c.seq <= safe
            window earlier as (order by c.seq rows unbounded preceding) order by c.seq limit max_rows) page
        where page.bytes_before < max_bytes order by page.seq;
end
$$;

-- Status. These functions reveal no event data, so they need no privileges on the tables.

-- Returns the acknowledged position, and the position after the last committed event.
create or replace function postrider.polling_position(slot_name text, out confirmed pg_lsn, out next pg_lsn)
language plpgsql stable security definer
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set enable_sort = off set jit = off as $$
begin
    select '0/0'::pg_lsn + p.confirmed, '0/0'::pg_lsn + coalesce((select c.seq + 1 from postrider.captured c
        where c.slot = slot_name and c.seq >= p.confirmed order by c.seq desc limit 1), p.confirmed)
    into confirmed, next from postrider.poller p where p.slot = slot_name;
end
$$;

-- Says why the sequence cannot be trusted, or returns null. Looking at all acknowledged numbers can be slow, because
-- their deleted rows stay in the index until a vacuum.
create or replace function postrider.sequence_problem(slot_name text, thorough boolean) returns text
language plpgsql stable security definer
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    return (
        select case
            when s.seqcache <> 1 or s.seqincrement < 1 or s.seqcycle then 'was altered'
            when (select last_value - (not is_called)::integer from postrider.captured_seq_seq) < p.seen
                or exists (select from postrider.captured c where c.slot = slot_name and c.seq < p.confirmed
                    and c.seq >= case when thorough then 0 else p.confirmed - 1000 end) then 'was reset' end
        from postrider.poller p, pg_sequence s
        where p.slot = slot_name and s.seqrelid = 'postrider.captured_seq_seq'::regclass);
end
$$;

-- Beyond 10,000 rows, the pending count is extrapolated from their numbers.
create or replace function postrider.polling_status(slot_name text) returns jsonb
language plpgsql security definer
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set enable_sort = off set jit = off as $$
begin
    return (
        with triggers as materialized (select * from postrider.capture_triggers(slot_name) where not inherited)
        select jsonb_build_object(
            'confirmed', position.confirmed, 'end', position.next, 'leased', postrider.is_leased(p),
            'pending_events', coalesce(round(head.rows * (position.next - '0/0' - head.low) / (head.high + 1 - head.low)), 0),
            'oldest_pending_seconds', greatest(extract(epoch from clock_timestamp() - head.at), 0),
            'sequence_problem', postrider.sequence_problem(slot_name, false),
            'captures_requests', exists (select from triggers where number = 0 and intact),
            'tables', p.tables,
            'current_names', (select coalesce(jsonb_object_agg(number, relation::regclass::text), '{}') from triggers))
        from postrider.poller p, postrider.polling_position(slot_name) position, lateral (
            select count(*) as rows, min(c.seq) as low, max(c.seq) as high, min(c.at) as at from (
                select seq, at from postrider.captured where slot = slot_name and seq >= p.confirmed
                order by seq limit 10000) c) head
        where p.slot = slot_name);
end
$$;

-- Administration

-- Records a polling relay, and creates or repairs the triggers on its tables. Its positions will be above "above".
-- Takes no lock that delays writers if there is nothing to change. Requires ownership of the tables.
create or replace function postrider.start_polling(slot_name text, outboxes text[], above pg_lsn default '0/0')
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    outbox text;
    relations oid[];
    old record;
    table_number integer;
    trigger_name name := case when length(slot_name) <= 45 then 'postrider_capture_' || slot_name else slot_name end;
    is_new boolean := not exists (select from postrider.poller where slot = slot_name);
    last bigint;
begin
    insert into postrider.relay
        (slot, source, publication, publication_oid, system_identifier, timeline, slot_lsn, confirmed_xid, confirmed_at)
    select slot_name, 'polling', '', 0, system_identifier::text, 0, '0/0', pg_snapshot_xmin(pg_current_snapshot()), now()
    from pg_control_system() on conflict do nothing;
    if (select source from postrider.relay where slot = slot_name) <> 'polling' then
        raise exception 'the relay "%" reads the WAL; switch it with postrider init --source polling', slot_name;
    end if;
    -- A schema-only dump has the triggers without this row.
    insert into postrider.poller (slot, seen, confirmed, tables)
    select slot_name, 0, 0, array(
        select coalesce(min(t.relation::regclass::text), outboxes[1])
        from generate_series(1, (select max(number) from postrider.capture_triggers(slot_name))) n
        left join postrider.capture_triggers(slot_name) t on t.number = n and not t.inherited group by n order by n)
    where is_new;
    -- After a restore there are no trigger versions to compare, so record a broken trigger before repairing it.
    perform postrider.check_coverage(slot_name,
        array(select distinct value ->> 'table' from jsonb_each(coverage -> 'relations')), 'record')
    from postrider.relay where slot = slot_name and (coverage ->> 'home' <> 'postrider.relay'::regclass::oid::text
        or coverage ->> 'cluster' <> (select c.system_identifier::text from pg_control_system() c));

    foreach outbox in array outboxes || 'postrider.command'::text loop
        -- Creating a partition copies the trigger, which requires this privilege.
        for old in select relowner from pg_class where oid = outbox::regclass and relkind = 'p'
                and not has_function_privilege(relowner, 'postrider.capture()', 'execute') loop
            execute format('grant execute on function postrider.capture to %s', old.relowner::regrole);
        end loop;
        relations := array(select relid::oid from pg_partition_tree(outbox::regclass)) || outbox::regclass::oid;
        continue when relations <@ array(select relation from postrider.capture_triggers(slot_name) where intact);
        for old in select * from postrider.capture_triggers(slot_name) where relation = any (relations) and not inherited loop
            execute format('drop trigger %I on %s', old.name, old.relation::regclass);
        end loop;
        table_number := 0;
        if outbox <> 'postrider.command' then
            update postrider.poller set tables = tables || outbox where slot = slot_name
            returning cardinality(tables) into table_number;
        end if;
        execute format('create constraint trigger %I after insert on %s deferrable initially deferred for each row '
            'execute function postrider.capture(%L, %L)', trigger_name, outbox::regclass, slot_name, table_number);
        -- Otherwise it would not fire with session_replication_role = replica.
        execute format('alter table %s enable always trigger %I', outbox::regclass, trigger_name);
    end loop;

    if is_new or postrider.sequence_problem(slot_name, true) is not null then
        update postrider.poller set holder = null where slot = slot_name;
        lock table postrider.captured in exclusive mode;
        alter sequence postrider.captured_seq_seq cache 1 increment 1 no cycle;
        -- The quarantine orders and identifies events by position, so new positions must be above all stored ones.
        last := setval('postrider.captured_seq_seq', greatest(
            (select last_value from postrider.captured_seq_seq), above - '0/0',
            (select max(seen) from postrider.poller), (select max(seq) from postrider.captured),
            (select max(greatest(commit_lsn, command_lsn)) from postrider.quarantine where slot = slot_name) - '0/0')::bigint);
        if is_new then
            update postrider.poller set seen = last, confirmed = last + 1 where slot = slot_name;
        end if;
        -- Give new numbers to the rows that were captured after a reset.
        with moved as (
            delete from postrider.captured where slot = slot_name and at >= (
                select min(c.at) from postrider.captured c, postrider.poller p
                where c.slot = slot_name and p.slot = slot_name and c.seq < p.confirmed)
            returning *)
        insert into postrider.captured (slot, outbox, at, columns, cells)
        select m.slot, m.outbox, m.at, m.columns, m.cells from moved m order by m.seq;
    end if;
    perform postrider.check_coverage(slot_name, outboxes, 'record');
end
$$;

-- Finishes a backfill. The caller has locked the slot's rows, and has inserted copies of missed outbox rows with numbers
-- from "start" on. Events that no relay has read yet get new numbers behind the copies, except for those that were
-- captured before the gap ended and have no copy, because their rows were deleted or are in another table.
create or replace function postrider.place_copies(slot_name text, start bigint)
returns void language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
    own xid := pg_current_xact_id()::xid;
    keep bigint := (select seen from postrider.poller where slot = slot_name);
    gap_age integer;
    after_gap bigint;
    copies record;
begin
    select count(*) as rows, coalesce(max(seq) + 1, 0) as next into copies
    from postrider.captured where slot = slot_name and seq >= start and xmin = own;
    select max(age(t.version)) into gap_age from postrider.capture_triggers(slot_name) t
    where postrider.recorded_gaps(slot_name) @> jsonb_build_array(jsonb_build_object('relation', t.relation::bigint));
    update postrider.relay set existing_rows = copies.rows, existing_sent = copies.rows,
        existing_lsn = '0/0'::pg_lsn + copies.next where slot = slot_name;
    perform postrider.store_gaps(slot_name, '[]');
    if copies.rows = 0 then
        return;
    end if;

    select least(min(seq), start) into after_gap from postrider.captured
    where slot = slot_name and seq > keep and seq < start and (age(xmin) > gap_age) is not true;
    if after_gap > keep + 1 then
        select coalesce(max(uncopied.seq), keep) into keep from (
            select max(seq) as seq from postrider.captured
            where slot = slot_name and seq > keep and outbox <> 0 and (seq < after_gap or xmin = own)
            group by hashtextextended(cells, 0) having max(seq) < after_gap) uncopied;
    end if;

    -- Only this last step delays the application's commits.
    lock table postrider.captured in exclusive mode;
    with moved as (delete from postrider.captured where slot = slot_name and seq > keep and xmin <> own returning *)
    insert into postrider.captured (slot, outbox, at, columns, cells)
    select slot, outbox, at, columns, cells from moved order by seq;
end
$$;

-- Drops the triggers of a polling relay and deletes its record. Fails if events are pending, unless they may be discarded.
create or replace function postrider.stop_polling(slot_name text, discard_pending boolean default false)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    old record;
    has_triggers boolean := exists (select from postrider.capture_triggers(slot_name));
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'call stop_polling at isolation level read committed, so that it sees all pending events';
    end if;
    for old in select * from postrider.capture_triggers(slot_name) where not inherited loop
        execute format('drop trigger %I on %s', old.name, old.relation::regclass);
    end loop;
    delete from postrider.relay where slot = slot_name and source = 'polling';
    delete from postrider.poller where slot = slot_name;
    if not found and not has_triggers then
        raise exception 'there is no polling relay "%"', slot_name using hint = 'See postrider.poller.';
    end if;
    delete from postrider.captured where slot = slot_name;
    if found and not discard_pending then
        raise exception 'the relay "%" has pending events', slot_name
            using hint = 'Run the relay until it has delivered them, or pass discard_pending => true.';
    end if;
end
$$;

-- Anyone who can attach the trigger to a table can publish events.
revoke execute on function postrider.capture from public;

-- Privileges on the schema and its tables control access, even where EXECUTE is not granted by default.
grant execute on function postrider.base_type, postrider.capture_triggers, postrider.observe_capture, postrider.has_lease,
    postrider.is_leased, postrider.acquire_lease, postrider.capture_writers, postrider.poll, postrider.to_utf8,
    postrider.read_captured, postrider.polling_position, postrider.sequence_problem, postrider.polling_status,
    postrider.start_polling, postrider.place_copies, postrider.stop_polling to public;
grant select on postrider.captured_seq_seq to public;
