-- The polling source, for databases without logical replication. `postrider init --source polling` installs this file
-- after schema.sql and coverage.sql, and then calls postrider.start_polling.
--
-- A deferred trigger copies each new outbox row to postrider.captured while its transaction commits. The copy's
-- sequence number is the event's position. Transactions can become visible in another order than they were numbered,
-- so the relay reads up to a number only after every transaction that could hold a lower one has ended.
--
-- A transaction must therefore take its numbers as late as possible, and in the order in which it inserted the rows.
-- If the trigger cannot tell that both are the case, it puts the copy in postrider.staged. A second trigger numbers
-- those copies after all other deferred triggers have run.

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{capture, schema_version, emit}';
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

-- Each transaction deletes its rows before it commits, so a crash loses nothing here. A row is an event, a part of the list
-- that note_insert keeps, or a marker of finish_capture.
create unlogged table if not exists postrider.staged (
    fires    boolean,               -- whether the row queues finish_capture
    is_last  boolean,               -- whether it is known that no trigger will be queued after that one
    pass     integer,               -- in a marker, how often finish_capture has run
    previous tid,                   -- the previous event or part of the list; in a marker, the first event
    place    text,                  -- the table OID and ctid of each outbox row, after a space
    slot     text collate "C",      -- this and the next three columns are null unless the row is an event
    outbox   integer,
    columns  text,
    cells    text
) with (vacuum_truncate = false);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'staged'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.staged';
    comment on table postrider.staged is
        'Internal: the working memory of transactions that are committing events for a polling relay.';
end if;

-- The values are disposable, but the sequences must be logged. On some server versions, a standby's copy of an unlogged
-- sequence is unreadable until the next restartpoint. After a promotion, every commit with an event would then fail.
create table if not exists postrider.scratch (
    lastval  bigint generated by default as identity (minvalue -9223372036854775808 cycle),  -- see capture
    deferred bigint generated by default as identity (minvalue -9223372036854775808)  -- see rank_deferrable_triggers
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'scratch'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.scratch';
    comment on table postrider.scratch is 'Internal: stays empty, and provides two sequences for the polling triggers.';
end if;

create table if not exists postrider.captured (
    slot    text collate "C" not null,
    seq     bigint generated always as identity (cache 1),  -- with a cache, sessions would number out of order
    outbox  integer not null,       -- an index into poller.tables, or 0 for postrider.command
    at      timestamptz not null default clock_timestamp(),
    columns text not null,          -- the name and base type OID of each column, in record syntax; type 0 is not sent
    cells   text not null,          -- the row, in record syntax
    primary key (slot, seq)
) with (vacuum_truncate = false);   -- truncation takes a lock that would delay commits

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'captured'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.captured';
    comment on table postrider.captured is
        'Internal: the events and operator requests that a polling relay has not yet delivered or quarantined.';
end if;

-- These columns are not in postrider.relay, whose row a quarantine job can lock for minutes.
create table if not exists postrider.poller (
    slot         text primary key,
    holder       text,              -- "process/session/version" of the relay that has the lease
    holder_pid   integer,           -- its server process, unless it connects through a pooler
    server_start timestamptz,       -- a restart, failover or restore ends the lease, even if a pooler hides it
    lease_until  timestamptz,
    seen         bigint not null,   -- no relay has read beyond this number
    confirmed    bigint not null,   -- every lower number is delivered or quarantined
    tables       text[] not null default '{}'  -- every table that has had a trigger; unlike OIDs, names survive a restore
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'poller'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.poller';
    comment on table postrider.poller is 'Internal: the lease and position of each polling relay.';
end if;

-- Capturing rows

create or replace function postrider.base_type(type oid) returns oid
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return coalesce((select postrider.base_type(t.typbasetype) from pg_type t where t.oid = type and t.typtype = 'd'), type);
end
$$;
comment on function postrider.base_type is 'Internal: returns the base type of a domain, or any other type itself.';

create or replace function postrider.describe_columns(relation oid) returns text
language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $$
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
        where attrelid = relation and attnum > 0 and not attisdropped order by attnum) a;
    -- At higher isolation levels, the query above misses DDL that committed after the snapshot was taken.
    if current_setting('transaction_isolation') <> 'read committed'
            and (altered or not exists (select from pg_class where oid = relation and xmax = '0'::xid)) then
        layout := null;
        for number in 1 .. 1600 loop
            name := (pg_identify_object_as_address('pg_class'::regclass, relation, number)).object_names[3];
            exit when name is null;
            continue when name = format('........pg.dropped.%s........', number);
            -- CASE reduces a domain to its base type. Its branch is never evaluated, so no code of the table's owner runs.
            execute format('select pg_typeof(case when false then (null::%s).%I end)::oid', relation::regclass, name)
            into type;
            if exists (select from pg_attribute
                    where attrelid = relation and attnum = number and attgenerated <> '' and xmax = '0'::xid) then
                type := 0;
            end if;
            layout := concat_ws(',', layout, replace(quote_ident(name), chr(92), repeat(chr(92), 2)), type);
        end loop;
    end if;
    return '(' || layout || ')';
end
$$;
comment on function postrider.describe_columns is
    'Internal: returns the value of captured.columns for a table that the caller has locked.';

-- A row with an xmax may have changed since the snapshot was taken.
create or replace function postrider.has_finish_trigger() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    return exists (select from pg_trigger where tgrelid = 'postrider.staged'::regclass and tgname = 'finish_capture'
        and tgenabled = 'A' and tginitdeferred and xmax = '0'::xid);
end
$$;
comment on function postrider.has_finish_trigger is 'Internal: says whether postrider.staged certainly has its trigger.';

-- The next three functions save catalog queries in the trigger. They are declared immutable so that the planner replaces
-- them with constants. PL/pgSQL keeps a separate plan for each trigger, and PostgreSQL discards a plan that contains a
-- regclass constant whenever that table is altered.
create or replace function postrider.planned_table() returns regclass
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return current_setting('postrider.table')::oid;
end
$$;
comment on function postrider.planned_table is
    'Internal: returns the table whose row is being captured, as a constant for the trigger''s plan.';

create or replace function postrider.planned_columns() returns text
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    -- Calling planned_table here would fix its first result in this function's plan, which all triggers share.
    return postrider.describe_columns(current_setting('postrider.table')::oid);
end
$$;
comment on function postrider.planned_columns is
    'Internal: returns describe_columns of the table whose row is being captured, as a constant for the trigger''s plan.';

create or replace function postrider.planned_finish_trigger() returns boolean
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return postrider.has_finish_trigger();
end
$$;
comment on function postrider.planned_finish_trigger is
    'Internal: returns has_finish_trigger as a constant for the trigger''s plan.';

-- The rank is 0 if there is no such trigger, 1 if all only check a key, and 2 if one may queue further triggers. A sequence
-- shares the answer with all sessions, as the last digit after the time in milliseconds at which it expires. An outdated
-- answer can only make a transaction take its numbers early, which delays other events but loses none.
create or replace function postrider.rank_deferrable_triggers() returns bigint
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = on as $$
declare
    started timestamptz := clock_timestamp();
    rank integer := (
        select coalesce(max(case when tgfoid in ('"RI_FKey_check_ins"'::regproc, '"RI_FKey_check_upd"'::regproc,
            '"RI_FKey_noaction_del"'::regproc, '"RI_FKey_noaction_upd"'::regproc, 'unique_key_recheck'::regproc)
            then 1 else 2 end), 0)
        from pg_trigger where tgdeferrable and tgfoid not in ('postrider.capture'::regproc, 'postrider.finish_capture'::regproc));
    -- A large catalog is searched less often.
    expires timestamptz := clock_timestamp() + least(greatest(50 * (clock_timestamp() - started), '20 ms'), '1 s');
begin
    perform setval('postrider.scratch_deferred_seq', (date_part('epoch', expires) * 1000)::bigint * 10 + rank);
    return rank;
end
$$;
comment on function postrider.rank_deferrable_triggers is
    'Internal: ranks the deferrable triggers other than Postrider''s by whether they can queue further triggers.';

-- Triggers fire in another order than the rows were inserted if one statement runs inside another. A long list moves to
-- postrider.staged, and the setting then begins with the ctid of that row.
create or replace function postrider.note_insert(relation oid, place tid) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
    places text := concat(current_setting('postrider.inserted', true), ' ', relation, place);
begin
    if octet_length(places) > 1500 then
        insert into postrider.staged (previous, place)
        values (nullif(split_part(places, ' ', 1), '')::tid, substr(places, strpos(places, ' ')))
        returning ctid into places;
    end if;
    return set_config('postrider.inserted', places, true) is not null;
end
$$;
comment on function postrider.note_insert is
    'Internal: records the order of insertion. It is the condition of the capture trigger, and is always true.';

-- Rows are found by ctid, because any other scan takes predicate locks that make serializable writers fail. Like
-- number_staged, this runs with the privileges and settings of the trigger that calls it.
create or replace function postrider.list_staged(first tid, out events tid[], out notes tid[])
language plpgsql as $$
declare
    last tid := nullif(current_setting('postrider.last_staged', true), '');
    inserted text := coalesce(current_setting('postrider.inserted', true), '');
    note tid := nullif(split_part(inserted, ' ', 1), '');
    fired text;
begin
    with recursive list as (
        select ctid, previous, place, 0 as depth from postrider.staged where ctid = last and xmax = '0'::xid and slot is not null
        union all
        select s.ctid, s.previous, s.place, depth + 1 from list join postrider.staged s on s.ctid = list.previous)
    select array_agg(l.ctid), string_agg(l.place, '') into events, fired from (select * from list order by depth desc) l;
    if (events[1] = first) is not true then
        -- The pointer was lost. Other transactions' events are never visible in this table, so a scan finds the rows.
        select array_agg(s.ctid), string_agg(s.place, '') into events, fired from (
            select ctid, place from postrider.staged where slot is not null order by cmin::text::bigint) s;
    end if;
    if note is not null then
        with recursive list as (
            select null::tid as id, note as previous, substr(inserted, length(note::text) + 1) as place, 0 as depth
            union all
            select s.ctid, s.previous, s.place, depth + 1 from list join postrider.staged s on s.ctid = list.previous
            where s.slot is null and s.pass is null)
        select array_agg(l.id), string_agg(l.place, '') into notes, inserted from (select * from list order by depth desc) l;
    end if;
    -- The lengths differ if a trigger of an earlier release has taken no notes.
    if inserted <> fired and octet_length(inserted) = octet_length(fired) then
        -- A row occurs once for each relay that reads its table.
        events := array(
            select (array_agg(id) filter (where id is not null))[1] from (
                select *, row_number() over (partition by place, id is null order by n) as copy from (
                    select * from unnest(events, string_to_array(ltrim(fired), ' ')) with ordinality f (id, place, n)
                    union all
                    select null, * from unnest(string_to_array(ltrim(inserted), ' ')) with ordinality) both_lists) numbered
            group by place, copy having count(id) > 0 order by min(n) filter (where id is null), min(n));
    end if;
end
$$;
comment on function postrider.list_staged is
    'Internal: returns this transaction''s staged events in the order of insertion, and the rows that note_insert has added.';

create or replace function postrider.number_staged(first tid, markers tid[]) returns void
language plpgsql as $$
declare
    event record;
    list record;
    last_value bigint;
    ignored_value bigint;
    ignored text;
begin
    begin
        last_value := lastval();
    exception when object_not_in_prerequisite_state or insufficient_privilege then
        last_value := 0;
    end;
    if first::text = current_setting('postrider.last_staged', true) then
        -- The usual case of a single event. If it has a successor after all, it stays.
        delete from postrider.staged where ctid = first and xmax = '0'::xid and slot is not null
        returning slot, outbox, columns, cells into event;
    end if;
    if found then
        insert into postrider.captured (slot, outbox, columns, cells) values (event.slot, event.outbox, event.columns, event.cells);
        if cardinality(markers) > 0 then
            delete from postrider.staged where ctid = any (markers);
        end if;
    else
        list := postrider.list_staged(first);
        insert into postrider.captured (slot, outbox, columns, cells)
        select s.slot, s.outbox, s.columns, s.cells
        from unnest(list.events) with ordinality e (id, n) join postrider.staged s on s.ctid = e.id order by e.n;
        delete from postrider.staged where ctid = any (list.events || list.notes || markers);
    end if;
    ignored_value := nextval('postrider.scratch_lastval_seq');
    ignored_value := setval('postrider.scratch_lastval_seq', last_value);
    ignored := set_config('postrider.last_staged', '', true) || set_config('postrider.inserted', '', true);
end
$$;
comment on function postrider.number_staged is
    'Internal: moves this transaction''s staged events to postrider.captured, and deletes the markers of finish_capture.';

-- The trigger's arguments are the slot and the table's number. The first eight settings make it print values exactly as the
-- relay's replication session does.
--
-- Numbering a row at once, instead of staging it, saves about a third of the server's CPU time for a transaction that
-- writes one event. That is why the trigger looks at the text of the current command.
create or replace function postrider.capture() returns trigger
language plpgsql security definer
set search_path = pg_catalog, pg_temp set datestyle = 'ISO' set intervalstyle = 'postgres' set timezone = 'GMT'
set extra_float_digits = 1 set bytea_output = 'hex' set lc_monetary = 'C' set quote_all_identifiers = off
set enable_seqscan = off as $$
declare
    ignored text := set_config('postrider.table', tg_relid::text, true);
    layout text := case when postrider.planned_table() = tg_relid then postrider.planned_columns()
        else postrider.describe_columns(tg_relid) end;
    own_place text := concat(' ', tg_relid, new.ctid);
    rank bigint;
    last_value bigint;
    ignored_value bigint;
    last tid;
    staged record;
begin
    -- The row is numbered at once if it is the next in order, the transaction is committing, and no other deferred
    -- trigger exists. Besides a commit, only SET CONSTRAINTS fires this trigger. A commit is recognized by its command,
    -- or by being part of the transaction's first message. The extended protocol commits without a current query.
    if starts_with(current_setting('postrider.inserted', true), own_place) then
        if (case when statement_timestamp() <= transaction_timestamp()
                then strpos(lower(current_query() collate "C"), 'constraints') = 0
                else lower(rtrim(current_query(), '; ' || chr(10)) collate "C") in ('commit', 'end') end) is not false then
            rank := pg_sequence_last_value('postrider.scratch_deferred_seq');
            rank := case when abs(rank / 10 - date_part('epoch', clock_timestamp()) * 1000 - 500) <= 500 then rank % 10
                else postrider.rank_deferrable_triggers() end;
            if rank = 0 then
                -- The insert changes the result of lastval, which is this session's copy of the value of the sequence
                -- that it has advanced most recently. Advancing and setting another sequence restores it.
                begin
                    last_value := lastval();
                exception when object_not_in_prerequisite_state or insufficient_privilege then
                    last_value := 0;
                end;
                insert into postrider.captured (slot, outbox, columns, cells)
                values (tg_argv[0], tg_argv[1]::integer, layout, format('%s', new));
                ignored_value := nextval('postrider.scratch_lastval_seq');
                ignored_value := setval('postrider.scratch_lastval_seq', last_value);
                ignored := set_config('postrider.inserted', substr(current_setting('postrider.inserted'), length(own_place) + 1), true);
                return null;
            end if;
        end if;
    end if;

    -- The staged events of a transaction form a list, and the first one queues finish_capture. Any session can change the
    -- setting that points to the last one, so the pointer is verified: a row lock marks each event that has a successor.
    last := nullif(current_setting('postrider.last_staged', true), '');
    if last is not null then
        select ctid into last from postrider.staged where ctid = last and xmax = '0'::xid and slot is not null for update;
    end if;
    -- A commit runs the triggers in rounds. The checks of keys are all in this round, and queue nothing for the next.
    insert into postrider.staged (fires, is_last, previous, place, slot, outbox, columns, cells)
    values (last is null, rank = 1, last, own_place, tg_argv[0], tg_argv[1]::integer, layout, format('%s', new))
    returning ctid as id, tableoid as relation into staged;
    ignored := set_config('postrider.last_staged', staged.id::text, true);
    -- This check follows the insert, whose lock keeps the trigger from being disabled.
    if (staged.relation = 'postrider.staged'::regclass) <> postrider.planned_finish_trigger() then
        perform postrider.number_staged(case when last is null then staged.id end, '{}');
    end if;
    return null;
end
$$;
comment on function postrider.capture is
    'Internal: the trigger on the outbox tables, which copies each new row for a polling relay.';

-- The trigger queues itself again until no other deferred trigger is left, because those can wait for locks. Only a write
-- can queue a trigger, and each write takes a command ID. This trigger is therefore the last if capture says so, or if the
-- next command ID follows that of its own row.
create or replace function postrider.finish_capture() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set row_security = off
set enable_seqscan = off set plan_cache_mode = force_generic_plan set jit = off as $$
declare
    first tid := coalesce(new.previous, new.ctid);
    markers tid[];
    next_pass integer;
    probe tid;
    command cid;
begin
    if new.is_last and pg_trigger_depth() = 1 then
        perform postrider.number_staged(first, '{}');
        return null;
    end if;
    markers := case when new.slot is null then array[new.ctid] else '{}' end;
    next_pass := coalesce(new.pass, 0) + 1;
    if pg_trigger_depth() > 1 then
        -- SET CONSTRAINTS ALL IMMEDIATE is in effect. The next call may come from another such command instead of the
        -- commit, and finds that out by queuing the trigger once more.
        set constraints postrider.finish_capture deferred;
        next_pass := -1;
    elsif next_pass > 0 then
        insert into postrider.staged default values returning ctid, cmin into probe, command;
        markers := markers || probe;
        if command::text::bigint = new.cmin::text::bigint + 1 then
            perform postrider.number_staged(first, markers);
            return null;
        elsif next_pass > 100 then
            -- Another trigger also wants to be the last. It may belong to a second list, begun after the pointer was lost.
            perform postrider.number_staged(null, markers);
            return null;
        end if;
    end if;
    delete from postrider.staged where ctid = any (markers);
    insert into postrider.staged (fires, pass, previous) values (true, next_pass, first);
    return null;
end
$$;
comment on function postrider.finish_capture is
    'Internal: the deferred trigger on postrider.staged, which numbers a transaction''s events as late as possible.';

-- The triggers of earlier releases have no condition.
create or replace function postrider.notes_inserts(trigger_id oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return (select tgqual::text ~ ('^[{]FUNCEXPR [:]funcid ' || to_regproc('postrider.note_insert')::oid || ' ')
        from pg_trigger where oid = trigger_id) is true;
end
$$;
comment on function postrider.notes_inserts is 'Internal: says whether the condition of a trigger is note_insert.';

create or replace function postrider.capture_triggers(slot_name text)
returns table (relation oid, name name, number integer, id oid, version xid, inherited boolean, intact boolean, owner text)
language plpgsql stable set search_path = pg_catalog, pg_temp set jit = off as $$
begin
    return query
        select t.tgrelid, t.tgname, arguments[2]::integer, t.oid, t.xmin, t.tgparentid <> 0,
            t.tgenabled = 'A' and t.tginitdeferred and t.tgtype = 5 and (t.tgqual is null or postrider.notes_inserts(t.oid)),
            arguments[1]
        from pg_depend d join pg_trigger t on t.oid = d.objid,
            string_to_array(encode(t.tgargs, 'escape'), chr(92) || '000') arguments
        where d.refclassid = 'pg_proc'::regclass and d.refobjid = to_regproc('postrider.capture')
            and d.classid = 'pg_trigger'::regclass and arguments[1] = coalesce(slot_name, arguments[1]);
end
$$;
comment on function postrider.capture_triggers is
    'Internal: lists the triggers of a slot, or of all slots if it is null, including their copies on partitions.';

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
comment on function postrider.observe_capture is
    'Internal: the counterpart of observe_coverage for polling, where triggers take the place of the publication.';

-- The lease

create or replace function postrider.has_lease(poller postrider.poller, holder text) returns boolean
language sql stable as $$
    select (($1).holder = $2 and ($1).server_start = pg_catalog.pg_postmaster_start_time()) is true
$$;
comment on function postrider.has_lease is
    'Internal: says whether the given holder has taken a polling relay''s lease since the server started.';

-- Correctness does not depend on this function: a replaced holder fails has_lease.
create or replace function postrider.is_leased(poller postrider.poller) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    perform pg_stat_clear_snapshot();
    -- A copy of the database on the same server has the lease of the original's session.
    return postrider.has_lease(poller, poller.holder) and poller.lease_until > clock_timestamp()
        and (poller.holder_pid is null
            or exists (select from pg_stat_activity a where a.pid = poller.holder_pid and a.datname = current_database()));
end
$$;
comment on function postrider.is_leased is
    'Internal: says whether the holder of a polling relay''s lease may still be running.';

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
comment on function postrider.acquire_lease is
    'Internal: takes a polling relay''s lease unless another process has it, and returns the relay''s row in either case.';

-- Reading

-- An insert locks the table and the sequence before it takes a number, and keeps both locks until its row is visible or
-- rolled back. One lock alone means nothing: reading pg_sequences locks the sequence, and deleting rows locks the table.
create or replace function postrider.capture_writers() returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    return (
        select coalesce(jsonb_object_agg(l.virtualtransaction, coalesce('pid ' || l.pid, (
            select format('the prepared transaction %L', p.gid)
            from pg_locks x join pg_prepared_xacts p on p.transaction = x.transactionid
            where x.virtualtransaction = l.virtualtransaction limit 1), 'a prepared transaction')), '{}')
        from (
            select virtualtransaction, max(pid) as pid from pg_locks
            where relation in ('postrider.captured'::regclass, 'postrider.captured_seq_seq'::regclass)
                and mode = 'RowExclusiveLock'
                and database = (select oid from pg_database where datname = current_database())
            group by virtualtransaction having min(relation) <> max(relation)) l);
end
$$;
comment on function postrider.capture_writers is
    'Internal: describes the open transactions that have taken a number in postrider.captured, by virtual transaction ID.';

-- A round deletes the rows below "acknowledged", and looks above "safe". It returns the highest visible number, the writers
-- that may still hold a lower one, and whether one of the "awaited" writers of an earlier round is among them. An idle
-- round writes only if the lease is due. A lease of 0 releases it.
create or replace function postrider.poll(slot_name text, holder_name text, lease interval, acknowledged bigint,
    safe bigint, awaited text[])
returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp set row_security = off set lock_timeout = '4s' set plan_cache_mode = force_generic_plan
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
comment on function postrider.poll is
    'Internal: performs one round of polling, which renews the lease, deletes acknowledged rows and looks for new ones.';

-- Text that has no UTF-8 form keeps its bytes, so that one row cannot block the others.
create or replace function postrider.to_utf8(printed text) returns bytea
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return convert_to(printed, 'UTF8');
exception when untranslatable_character then
    return convert_to(printed, 'SQL_ASCII');
end
$$;
comment on function postrider.to_utf8 is 'Internal: converts a captured row to UTF-8.';

-- The rows are in the range (after, safe]. There is at least one if the range has any, and about max_bytes at most.
-- "columns" is null if it equals that of the previous row. The table's statistics are usually stale, so the plan is forced.
create or replace function postrider.read_captured(slot_name text, holder_name text, after bigint, safe bigint,
    max_rows bigint, max_bytes bigint)
returns table (seq bigint, outbox integer, at timestamptz, columns text, cells bytea) language plpgsql stable
set search_path = pg_catalog, pg_temp set row_security = off set plan_cache_mode = force_generic_plan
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
comment on function postrider.read_captured is 'Internal: returns the next captured rows of a polling relay.';

-- Status. These functions reveal no event data, so they need no privileges on the tables.

create or replace function postrider.polling_position(slot_name text, out confirmed pg_lsn, out next pg_lsn)
language plpgsql stable security definer set row_security = off
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set enable_sort = off set jit = off as $$
begin
    select '0/0'::pg_lsn + p.confirmed, '0/0'::pg_lsn + coalesce((select c.seq + 1 from postrider.captured c
        where c.slot = slot_name and c.seq >= p.confirmed order by c.seq desc limit 1), p.confirmed)
    into confirmed, next from postrider.poller p where p.slot = slot_name;
end
$$;
comment on function postrider.polling_position is
    'Internal: returns a polling relay''s acknowledged position, and the position after the last committed event.';

-- Looking at all acknowledged numbers can be slow, because their deleted rows stay in the index until a vacuum.
create or replace function postrider.sequence_problem(slot_name text, thorough boolean) returns text
language plpgsql stable security definer set row_security = off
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
comment on function postrider.sequence_problem is
    'Internal: says why the sequence of postrider.captured cannot be trusted, or returns null.';

-- Beyond 10,000 rows, the pending count is extrapolated from their numbers.
create or replace function postrider.polling_status(slot_name text) returns jsonb
language plpgsql security definer set row_security = off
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
            'tables', p.tables, 'relay_version', nullif(split_part(p.holder, '/', 3), ''),
            'current_names', (select coalesce(jsonb_object_agg(number, relation::regclass::text), '{}') from triggers))
        from postrider.poller p, postrider.polling_position(slot_name) position, lateral (
            select count(*) as rows, min(c.seq) as low, max(c.seq) as high, min(c.at) as at from (
                select seq, at from postrider.captured where slot = slot_name and seq >= p.confirmed
                order by seq limit 10000) c) head
        where p.slot = slot_name);
exception when insufficient_privilege then
    -- The caller's privileges are not the cause, so do not suggest that with this SQLSTATE.
    raise object_not_in_prerequisite_state using
        message = format('the owner of the polling functions cannot read their tables (%s); run postrider doctor', sqlerrm);
end
$$;
comment on function postrider.polling_status is
    'Internal: returns a polling relay''s positions, lease, pending events and tables.';

-- Administration

-- Autovacuum yields only to a lock request that has waited for deadlock_timeout. This lock mode does not delay writers, so
-- call this before requesting a mode that does.
create or replace function postrider.displace_autovacuum(relations regclass[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    usual text := current_setting('lock_timeout');
begin
    if usual <> '0' then
        perform set_config('lock_timeout', (setting::integer + 2000)::text, true) from pg_settings where name = 'deadlock_timeout';
    end if;
    execute format('lock table %s in share update exclusive mode', array_to_string(relations, ', '));
    perform set_config('lock_timeout', usual, true);
end
$$;
comment on function postrider.displace_autovacuum is 'Internal: makes autovacuum leave the given tables.';

create or replace function postrider.create_capture_trigger(slot_name text, relation regclass, table_number integer)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    trigger_name name := case when length(slot_name) <= 45 then 'postrider_capture_' || slot_name else slot_name end;
begin
    execute format('create constraint trigger %I after insert on %s deferrable initially deferred for each row '
        'when (postrider.note_insert(new.tableoid, new.ctid)) execute function postrider.capture(%L, %L)',
        trigger_name, relation, slot_name, table_number);
    -- Otherwise it would not fire with session_replication_role = replica.
    execute format('alter table %s enable always trigger %I', relation, trigger_name);
end
$$;
comment on function postrider.create_capture_trigger is 'Internal: creates the polling trigger of one table.';

create or replace function postrider.outdated_triggers(slot_name text)
returns table (relation regclass, name name, number integer) language sql stable set search_path = pg_catalog, pg_temp as $$
    select t.relation, t.name, t.number from postrider.capture_triggers(slot_name) t join pg_class c on c.oid = t.relation
    where not t.inherited and t.number <> 0 and not postrider.notes_inserts(t.id) and pg_has_role(c.relowner, 'usage')
        and array(select relid::oid from pg_partition_tree(t.relation)) || t.relation
            <@ array(select a.relation from postrider.capture_triggers(slot_name) a where a.intact)
$$;
comment on function postrider.outdated_triggers is
    'Internal: lists the working triggers that an earlier release created, on tables that the current role owns.';

-- No row can be inserted meanwhile, so the new triggers take their place in the recorded coverage instead of causing a gap.
create or replace function postrider.upgrade_triggers(slot_name text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    relations text := (select string_agg(relation::text, ', ') from postrider.outdated_triggers(slot_name));
    names text[] := array(select relation::text from postrider.outdated_triggers(slot_name));
    old record;
    before jsonb;
begin
    if relations is null then
        return;
    end if;
    perform from postrider.relay where slot = slot_name for update;
    execute format('lock table %s in access exclusive mode', relations);
    perform postrider.check_coverage(slot_name, null, 'record');
    before := postrider.observe_capture(slot_name, names, null);
    for old in select * from postrider.outdated_triggers(slot_name) where relation::text = any (names) loop
        execute format('drop trigger %I on %s', old.name, old.relation);
        perform postrider.create_capture_trigger(slot_name, old.relation, old.number);
    end loop;
    update postrider.relay r set coverage = jsonb_set(r.coverage, '{relations}', (r.coverage -> 'relations') || (
        select coalesce(jsonb_object_agg(e.key, e.value || jsonb_build_object('links', after -> e.key -> 'links')), '{}')
        from jsonb_each(r.coverage -> 'relations') e, postrider.observe_capture(slot_name, names, null) after
        where e.value -> 'links' = before -> e.key -> 'links'))
    where r.slot = slot_name;
end
$$;
comment on function postrider.upgrade_triggers is 'Internal: replaces the triggers that outdated_triggers lists.';

-- Sets a polling relay up, or repairs it. The relay's positions will be above "above". The call takes no lock that delays
-- writers if there is nothing to change.
--
-- The remaining helpers follow this function. Earlier releases attribute an error in a function that they do not know to the
-- application, so the statements that commonly lack a privilege stay here. init serializes its calls with an advisory lock.
create or replace function postrider.start_polling(slot_name text, outboxes text[], above pg_lsn default '0/0')
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    -- Operator requests are captured like events.
    polled_tables constant text[] := outboxes || 'postrider.command'::text;
    is_new constant boolean := not exists (select from postrider.poller where slot = slot_name);
    was_recorded constant boolean := exists (select from postrider.relay where slot = slot_name);
    lost_poller constant boolean := is_new and was_recorded and exists (select from postrider.capture_triggers(slot_name));
    must_renumber constant boolean := is_new or postrider.sequence_problem(slot_name, true) is not null;
    to_change regclass[];
    polled text;
    broken record;
    table_number integer;
begin
    -- 1. Make autovacuum leave the tables that the following steps will lock.
    to_change := array(
        select name::regclass from unnest(polled_tables) name where not postrider.is_captured(slot_name, name::regclass)
        union all select relation from postrider.outdated_triggers(slot_name)
        union all select 'postrider.staged' where not postrider.has_finish_trigger()
        union all select 'postrider.captured' where must_renumber);
    if to_change <> '{}' then
        perform postrider.displace_autovacuum(to_change);
    end if;

    -- 2. Record the relay.
    insert into postrider.relay
        (slot, source, publication, publication_oid, system_identifier, timeline, slot_lsn, confirmed_xid, confirmed_at)
    select slot_name, 'polling', '', 0, system_identifier::text, 0, '0/0', pg_snapshot_xmin(pg_current_snapshot()), now()
    from pg_control_system() on conflict do nothing;
    if (select source from postrider.relay where slot = slot_name) <> 'polling' then
        raise exception 'the relay "%" reads the WAL; switch it with postrider init --source polling', slot_name;
    end if;
    insert into postrider.poller (slot, seen, confirmed, tables)
    select slot_name, 0, 0, postrider.numbered_tables(slot_name, outboxes[1]) where is_new;

    -- 3. After a restore there are no trigger versions to compare, so record a broken trigger as a gap before repairing it.
    perform postrider.check_coverage(slot_name,
        array(select distinct value ->> 'table' from jsonb_each(coverage -> 'relations')), 'record')
    from postrider.relay
    where slot = slot_name and (coverage ->> 'home' <> 'postrider.relay'::regclass::oid::text
        or coverage ->> 'cluster' <> (select c.system_identifier::text from pg_control_system() c));

    -- 4. Give each table a working trigger. The trigger's argument is the table's index in poller.tables, or 0 for requests.
    perform postrider.upgrade_triggers(slot_name);
    foreach polled in array polled_tables loop
        perform postrider.prepare_polled_table(polled::regclass);
        continue when postrider.is_captured(slot_name, polled::regclass);
        for broken in
            select * from postrider.capture_triggers(slot_name) t
            where not t.inherited and t.relation = any (postrider.with_partitions(polled::regclass))
        loop
            execute format('drop trigger %I on %s', broken.name, broken.relation::regclass);
        end loop;
        table_number := 0;
        if polled <> 'postrider.command' then
            update postrider.poller set tables = tables || polled where slot = slot_name
            returning cardinality(tables) into table_number;
        end if;
        perform postrider.create_capture_trigger(slot_name, polled::regclass, table_number);
    end loop;
    perform postrider.repair_finish_trigger();

    -- 5. Restore the sequence that numbers the events. This ends the lease, and delays commits with events.
    if must_renumber then
        update postrider.poller set holder = null where slot = slot_name;
        lock table postrider.captured in exclusive mode;
        perform postrider.record_lost_captures(slot_name, was_recorded, lost_poller);
        alter sequence postrider.captured_seq_seq cache 1 increment 1 no cycle;
        -- The quarantine orders and identifies events by position, so new positions must be above all stored ones.
        perform postrider.renumber_captures(slot_name, is_new, greatest(above,
            (select max(greatest(commit_lsn, command_lsn)) from postrider.quarantine where slot = slot_name)));
    end if;

    -- 6. Record the triggers. If one had to be repaired, this opens a gap.
    perform postrider.check_coverage(slot_name, outboxes, 'record');
end
$$;
comment on function postrider.start_polling is
    'Records a polling relay, and creates or repairs the triggers on its tables. It requires ownership of the tables.';

-- pg_partition_tree returns no row for a table that is neither partitioned nor a partition.
create or replace function postrider.with_partitions(root regclass) returns oid[]
language sql set search_path = pg_catalog, pg_temp as $$
    select array(select relid::oid from pg_partition_tree(root)) || root::oid
$$;
comment on function postrider.with_partitions is 'Internal: returns the OIDs of a table and of all its partitions.';

create or replace function postrider.is_captured(slot_name text, root regclass) returns boolean
language sql set search_path = pg_catalog, pg_temp as $$
    select postrider.with_partitions(root) <@ array(select t.relation from postrider.capture_triggers(slot_name) t where t.intact)
$$;
comment on function postrider.is_captured is
    'Internal: returns true if a table and all its partitions have a working polling trigger of this relay.';

-- The result is empty for a new relay. A schema-only dump has the triggers without the row of postrider.poller, and they keep
-- their numbers. A number that no trigger has any more gets the name "placeholder".
create or replace function postrider.numbered_tables(slot_name text, placeholder text) returns text[]
language sql stable set search_path = pg_catalog, pg_temp as $$
    select array(
        select coalesce(min(t.relation::regclass::text), placeholder)
        from generate_series(1, (select max(number) from postrider.capture_triggers(slot_name))) n
        left join postrider.capture_triggers(slot_name) t on t.number = n and not t.inherited
        group by n order by n)
$$;
comment on function postrider.numbered_tables is 'Internal: derives poller.tables from the existing triggers of a relay.';

create or replace function postrider.prepare_polled_table(polled regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    catalog_row record;
begin
    select relowner, relkind, relnamespace, reltype into catalog_row from pg_class where oid = polled;
    -- Creating a partition copies the trigger, so the owner of a partitioned table needs this privilege.
    if catalog_row.relkind = 'p' and not has_function_privilege(catalog_row.relowner, 'postrider.capture()', 'execute') then
        execute format('grant execute on function postrider.capture to %s', catalog_row.relowner::regrole);
    end if;
    -- If this schema is dropped, the comment tells init that the table's rows have to be sent. An existing comment is
    -- not replaced.
    if catalog_row.relnamespace <> 'postrider'::regnamespace and pg_has_role(catalog_row.relowner, 'usage')
            and obj_description(catalog_row.reltype, 'pg_type') is null then
        execute format('comment on type %s is %L', polled, 'Polled by Postrider');
    end if;
end
$$;
comment on function postrider.prepare_polled_table is
    'Internal: lets the owner of a polled table create partitions, and notes on its row type that it is polled.';

create or replace function postrider.repair_finish_trigger() returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if postrider.has_finish_trigger() then
        return;
    end if;
    if exists (select from pg_trigger where tgrelid = 'postrider.staged'::regclass and tgname = 'finish_capture') then
        drop trigger finish_capture on postrider.staged;
    end if;
    create constraint trigger finish_capture after insert on postrider.staged deferrable initially deferred for each row
        when (new.fires) execute function postrider.finish_capture();
    alter table postrider.staged enable always trigger finish_capture;
end
$$;
comment on function postrider.repair_finish_trigger is
    'Internal: creates the trigger on postrider.staged, which all polling relays share, unless it works.';

-- If postrider.captured was dropped and created again, the pending events of all relays were lost with it. Each of those
-- relays gets a gap from its last checkpoint. The Boolean parameters describe the relay "slot_name" before start_polling
-- began: whether it had a row in postrider.relay, and whether only its row in postrider.poller was missing.
create or replace function postrider.record_lost_captures(slot_name text, was_recorded boolean, lost_poller boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    -- The transactions that have created the two tables.
    captured_since constant bigint := (postrider.table_history('postrider.captured'::regclass)).created;
    poller_since constant bigint := (postrider.table_history('postrider.poller'::regclass)).created;
begin
    perform postrider.store_gaps(r.slot, postrider.recorded_gaps(r.slot) || jsonb_build_object(
        'cause', 'trigger_changed',
        'from', case when r.slot <> slot_name or was_recorded then coalesce(r.confirmed_xid::text::bigint, 0) else 0 end))
    from postrider.relay r
    where case
        -- The relay's position is lost too, so only its checkpoint shows that it has used an earlier table.
        when r.slot = slot_name and lost_poller then captured_since > r.confirmed_xid::text::bigint
        -- The table is younger than the positions, and its new sequence is behind that of the relay.
        else captured_since > poller_since and postrider.sequence_problem(r.slot, false) = 'was reset' end;
end
$$;
comment on function postrider.record_lost_captures is
    'Internal: records a gap for each relay whose pending events were dropped with postrider.captured.';

-- The caller has locked postrider.captured, so no event is numbered meanwhile. The sequence only moves forward.
create or replace function postrider.renumber_captures(slot_name text, is_new boolean, above pg_lsn) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    highest bigint;
begin
    highest := setval('postrider.captured_seq_seq', greatest(
        (select last_value from postrider.captured_seq_seq),
        (select max(seen) from postrider.poller),
        (select max(seq) from postrider.captured),
        above - '0/0')::bigint);
    if is_new then
        update postrider.poller set seen = highest, confirmed = highest + 1 where slot = slot_name;
    end if;
    -- A row below the confirmed position was captured after a reset, and would never be read. It gets a new number, and so
    -- do all later rows, to keep their order.
    with moved as (
        delete from postrider.captured
        where slot = slot_name and at >= (
            select min(c.at) from postrider.captured c, postrider.poller p
            where c.slot = slot_name and p.slot = slot_name and c.seq < p.confirmed)
        returning *)
    insert into postrider.captured (slot, outbox, at, columns, cells)
    select m.slot, m.outbox, m.at, m.columns, m.cells from moved m order by m.seq;
end
$$;
comment on function postrider.renumber_captures is
    'Internal: moves the sequence beyond every used position, and renumbers the events that were captured after a reset.';

-- The caller has locked the slot's rows, and has inserted copies of missed outbox rows with numbers from "start" on. Events
-- that no relay has read yet get new numbers behind the copies, except for those that were captured before the gap ended
-- and have no copy, because their rows were deleted or are in another table. If an event was both captured and copied, the
-- row that would be sent second is deleted.
create or replace function postrider.place_copies(slot_name text, start bigint)
returns void language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
    own xid := pg_current_xact_id()::xid;
    keep bigint := (select seen from postrider.poller where slot = slot_name);
    confirmed bigint := (select p.confirmed from postrider.poller p where slot = slot_name);
    -- A table gets another number when its trigger is replaced.
    tables text[] := (select p.tables from postrider.poller p where slot = slot_name);
    gap_age integer;
    after_gap bigint;
    copies bigint;
    -- The numbers of the captured events that are sent in place of their copies.
    originals int8multirange;
    positions int8multirange;
begin
    select count(*) into copies from postrider.captured where slot = slot_name and seq >= start and xmin = own;
    select max(age(t.version)) into gap_age from postrider.capture_triggers(slot_name) t
    where postrider.recorded_gaps(slot_name) @> jsonb_build_array(jsonb_build_object('relation', t.relation::bigint));
    perform postrider.store_gaps(slot_name, '[]');

    if copies > 0 and exists (
        select from postrider.captured where slot = slot_name and seq >= confirmed and xmin <> own and outbox <> 0)
    then
        select least(min(seq), start) into after_gap from postrider.captured
        where slot = slot_name and seq > keep and seq < start and (age(xmin) > gap_age) is not true;
        with pending as (
            -- A copy has one more column, which marks it.
            select seq, outbox, seq >= start and xmin = own as is_copy, xmin = own as is_own,
                case when right(columns, 19) = ',postrider_copy,16)' then left(cells, -3) || ')' else cells end collate "C" as cells
            from postrider.captured where slot = slot_name and seq >= confirmed and outbox <> 0),
        events as (
            select max(outbox) filter (where is_copy) as outbox, count(*) as rows, bool_or(is_own and not is_copy) as stays,
                max(seq) filter (where not is_copy) as original, max(seq) filter (where is_copy) as copy,
                max(seq) filter (where seq < after_gap) as before_gap
            from pending group by tables[outbox], cells),
        kept as (select greatest(keep, max(before_gap)) as seq from events where copy is null),
        -- Without a unique key, equal rows can be different events.
        pairs as (
            select e.original, e.copy, e.original <= kept.seq or e.stays as is_original_first from events e, kept
            where e.rows = 2 and e.original is not null and e.copy is not null and e.outbox in (
                select t.number from postrider.capture_triggers(slot_name) t join pg_index x on x.indrelid = t.relation
                where not t.inherited and x.indisunique and x.indpred is null)),
        deleted as (
            delete from postrider.captured
            where slot = slot_name and seq in (select case when is_original_first then copy else original end from pairs))
        select kept.seq, (select range_agg(int8range(original, original + 1)) from pairs where is_original_first)
        into keep, originals from kept;
    end if;

    -- A recovery waits until the relay has reached existing_lsn. That position is therefore taken from the remaining
    -- rows, because the relay would never reach the number of a deleted copy.
    select coalesce(originals, '{}') + multirange(int8range(coalesce(min(seq), 0), coalesce(max(seq) + 1, 0)))
    into positions from postrider.captured where slot = slot_name and seq >= start and xmin = own;
    update postrider.relay set existing_rows = copies, existing_sent = copies, existing_positions = positions,
        existing_lsn = '0/0'::pg_lsn + coalesce(upper(positions), 0) where slot = slot_name;
    if copies = 0 then
        return;
    end if;

    perform postrider.displace_autovacuum('{postrider.captured}');
    -- Only this last step delays the application's commits.
    lock table postrider.captured in exclusive mode;
    with moved as (delete from postrider.captured where slot = slot_name and seq > keep and xmin <> own returning *)
    insert into postrider.captured (slot, outbox, at, columns, cells)
    select slot, outbox, at, columns, cells from moved order by seq;
end
$$;
comment on function postrider.place_copies is 'Internal: finishes the backfill of a polling relay.';

create or replace function postrider.stop_polling(slot_name text, discard_pending boolean default false)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    old record;
    has_triggers boolean := exists (select from postrider.capture_triggers(slot_name));
    guard constant name := 'postrider_guard_' || slot_name;
    note constant name := 'postrider_note_' || slot_name;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'call stop_polling at isolation level read committed, so that it sees all pending events';
    end if;
    for old in select * from postrider.capture_triggers(slot_name) where not inherited loop
        execute format('drop trigger %I on %s', old.name, old.relation::regclass);
    end loop;
    -- A disabled guard harms nobody. It stays, so that init does not turn it on if it sets the relay up again.
    for old in select t.tgrelid::regclass as relation from pg_trigger t join pg_class c on c.oid = t.tgrelid
        where t.tgname = guard and t.tgparentid = 0 and t.tgenabled in ('O', 'A') and pg_has_role(c.relowner, 'usage')
    loop
        execute format('drop trigger %I on %3$s; drop trigger if exists %2$I on %3$s', guard, note, old.relation);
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
comment on function postrider.stop_polling is
    'Drops the triggers of a polling relay and deletes its record. It fails if events are pending and may not be discarded.';

-- Releases before 0.10.0 created this table unlogged. The step comes last, because commits with events wait for its locks.
if exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relpersistence = 'u'
    and relname in ('scratch', 'scratch_deferred_seq', 'scratch_lastval_seq')) then
    step := 'logged sequences of the table postrider.scratch';
    -- The application does not use the table itself, so a wait for this lock, such as for pg_dump, delays no commit.
    lock table postrider.scratch in access exclusive mode;
    do $$
    declare
        sequences constant regclass[] := '{postrider.scratch_deferred_seq, postrider.scratch_lastval_seq}';
        grants text;
    begin
        -- The sequences keep their OIDs, which a waiting commit has already looked up. They are locked in the order in
        -- which capture uses them, to avoid a deadlock. PostgreSQL 14 has no unlogged sequences.
        if current_setting('server_version_num')::integer >= 150000 then
            execute format('alter sequence %s set logged; alter sequence %s set logged', variadic sequences);
        end if;
    exception when internal_error then
        -- A promotion has left a sequence unreadable, so both are replaced. The new ones get the same privileges.
        select string_agg(format('grant %s on sequence postrider.%I to %s %s', a.privilege_type, c.relname,
            case when a.grantee = 0 then 'public' else a.grantee::regrole::text end,
            case when a.is_grantable then 'with grant option' end), '; ')
        into grants from pg_class c, aclexplode(c.relacl) a where c.oid = any (sequences);
        alter table postrider.scratch alter deferred drop identity, alter lastval drop identity;
        alter table postrider.scratch
            alter lastval add generated by default as identity (minvalue -9223372036854775808 cycle),
            alter deferred add generated by default as identity (minvalue -9223372036854775808);
        execute coalesce(grants, '');
    end
    $$;
    alter table postrider.scratch set logged;
end if;

-- Anyone who can attach the trigger to a table can publish events.
revoke execute on function postrider.capture, postrider.finish_capture from public;

-- Privileges on the schema and its tables control access, even where EXECUTE is not granted by default.
grant execute on function postrider.base_type, postrider.capture_triggers, postrider.observe_capture, postrider.has_lease,
    postrider.is_leased, postrider.acquire_lease, postrider.capture_writers, postrider.poll, postrider.to_utf8,
    postrider.read_captured, postrider.polling_position, postrider.sequence_problem, postrider.polling_status,
    postrider.start_polling, postrider.place_copies, postrider.stop_polling, postrider.describe_columns,
    postrider.planned_table, postrider.planned_columns, postrider.note_insert, postrider.number_staged,
    postrider.notes_inserts, postrider.displace_autovacuum, postrider.create_capture_trigger, postrider.outdated_triggers,
    postrider.upgrade_triggers, postrider.has_finish_trigger, postrider.planned_finish_trigger, postrider.list_staged,
    postrider.rank_deferrable_triggers, postrider.with_partitions, postrider.is_captured, postrider.numbered_tables,
    postrider.prepare_polled_table, postrider.repair_finish_trigger, postrider.record_lost_captures,
    postrider.renumber_captures to public;
grant select on postrider.captured_seq_seq to public;
-- lastval requires this of the application.
grant select on postrider.scratch_lastval_seq to public;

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
