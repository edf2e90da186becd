-- An outbox in partitions, one for each day (UTC): what is old is dropped with its partition, which leaves nothing to
-- vacuum, instead of being deleted row by row. Run this before `postrider init`, which makes the rest and leaves the
-- table as it is; may be run again. A table postrider.outbox without partitions has to be dropped or renamed before.
--
-- `postrider prune` calls both functions, by hand or on a schedule; so may any other scheduler.

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{drop_outbox_partition}';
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

-- The columns of postrider.outbox in schema.sql.
create table if not exists postrider.outbox (
    id             uuid not null default (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid,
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
    insert_order   bigint default extract(epoch from clock_timestamp()) * 1000000,  -- orders the rows for recover and replay
    primary key (id, occurred_at)        -- a partitioned table is unique only with what it is partitioned by
) partition by range (occurred_at);

create table if not exists postrider.outbox_default partition of postrider.outbox default;

-- `init` does not create this table, so the test requires that it exists. schema.sql comments on the outbox.
if exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'outbox_default'
    and obj_description(oid, 'pg_class') is null and pg_has_role(relowner, 'usage')) then
    step := 'comment on the table postrider.outbox_default';
    comment on table postrider.outbox_default is
        'Takes the outbox rows of days that have no partition, so that no insert fails for want of one.';
end if;

-- A day that has rows in the default partition already stays there. To attach a partition takes a lock on the outbox that
-- no insert waits for (SHARE UPDATE EXCLUSIVE), and ACCESS EXCLUSIVE on the default partition, for which it waits 50 ms:
-- then call again. The server scans the default partition under that lock, which advance_outbox_partitions avoids.
create or replace function postrider.create_outbox_partitions(days integer default 7, clock timestamptz default now())
returns setof text language plpgsql security definer
set search_path = pg_catalog, pg_temp set timezone = 'GMT' set datestyle = 'ISO' set lock_timeout = '50ms'
set constraint_exclusion = on as $$
declare
    day date;
    partition text;
    reader regrole;
begin
    for ahead in 0 .. days loop
        day := clock::date + ahead;
        partition := 'outbox_' || to_char(day, 'YYYYMMDD');
        continue when exists (select from pg_class c
            where c.relnamespace = 'postrider'::regnamespace and c.relname = partition);
        -- Attaching evaluates indexes and constraints. With constraint_exclusion on, the check covers both.
        if to_regproc('postrider.require_trusted_code') is not null then
            perform postrider.require_trusted_code('postrider.outbox'::regclass, 'select');
        end if;
        begin
            execute format('create table postrider.%I (like postrider.outbox including all)', partition);
            -- find and replay select events by their due time as well. The index is empty unless timers are used.
            if exists (select from pg_attribute a
                where a.attrelid = to_regclass('postrider.' || partition) and a.attname = 'due_at' and not exists (
                    select from pg_index i where i.indrelid = a.attrelid and i.indkey[0] = a.attnum))
            then
                execute format('create index on postrider.%I (due_at) where due_at is not null', partition);
            end if;
            execute format('alter table postrider.outbox attach partition postrider.%I for values from (%L) to (%L)',
                partition, day::timestamptz, (day + 1)::timestamptz);
            -- pg_dump reads each partition, so a role that takes backups needs the same privilege on the new one.
            for reader in select a.grantee from pg_class c, aclexplode(c.relacl) a
                where c.oid = to_regclass('postrider.outbox_default') and a.privilege_type = 'SELECT' and a.grantee <> 0
            loop
                execute format('grant select on postrider.%I to %s', partition, reader);
            end loop;
            return next partition;
        exception when check_violation then
            raise notice 'the default partition has rows of % already', day;
        end;
    end loop;
end
$$;
comment on function postrider.create_outbox_partitions is
    'Creates the missing outbox partitions of today and of the given number of days to come, and returns their names.';

-- The function is declared immutable so that the server evaluates it whenever it uses the constraint of
-- advance_outbox_partitions, both to check a row and to prove that there is none.
create or replace function postrider.has_expired(deadline timestamptz) returns boolean
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return clock_timestamp() >= deadline;
end
$$;
comment on function postrider.has_expired is 'Internal: says whether the clock has reached a time.';

-- The function returns true if it has to be called again in a new transaction. Whoever may call create_outbox_partitions
-- may call it.
--
-- The server skips its scan of the default partition if a valid constraint excludes the new partition's rows. Where that
-- scan would be noticeable, the steps are therefore to add such a constraint, to validate it, which blocks no insert, and
-- to attach the partitions and drop it. Meanwhile the constraint rejects rows of those future days. It expires by itself
-- before the first of them begins, so a caller that is killed cannot leave the outbox refusing current events.
create or replace function postrider.advance_outbox_partitions() returns boolean
language plpgsql security definer
set search_path = pg_catalog, pg_temp set timezone = 'GMT' set datestyle = 'ISO' set lock_timeout = '50ms'
set constraint_exclusion = off set row_security = off as $$
declare
    -- The server scans this much in a few milliseconds.
    small_bytes constant bigint := 1024 * 1024;
    -- This is longer than the relay waits for the validation.
    lifetime constant interval := '15 min';
    fallback regclass;
    guard record;
    first_day date;
    end_day date := current_date + 8;
begin
    if not has_function_privilege(coalesce(nullif(current_setting('role'), 'none'), session_user),
            'postrider.create_outbox_partitions(integer, timestamptz)', 'execute') then
        raise insufficient_privilege using message = 'permission denied for function create_outbox_partitions';
    end if;
    if not pg_try_advisory_xact_lock(hashtextextended('postrider partitions', 0)) then
        raise lock_not_available using message = 'another session is creating partitions';
    end if;
    select nullif(partdefid, 0) into fallback from pg_partitioned_table where partrelid = 'postrider.outbox'::regclass;
    select c.convalidated, t.times[1]::date as first_day, t.times[2]::date as end_day, t.times[3] as deadline into guard
    from pg_constraint c, lateral (select array(
        select m[1]::timestamptz from regexp_matches(pg_get_constraintdef(c.oid), $re$'([^']+)'$re$, 'g') m)) t (times)
    where c.conrelid = fallback and c.conname = 'postrider_new_days';
    if found then
        if guard.deadline > clock_timestamp() + interval '1 min' then
            perform postrider.require_trusted_code(fallback, 'select');
            if guard.convalidated then
                perform postrider.create_outbox_partitions(guard.end_day - guard.first_day - 1, guard.first_day);
            else
                begin
                    execute format('alter table %s validate constraint postrider_new_days', fallback);
                    return true;
                exception when check_violation then
                    -- A row of one of these days has arrived, so start again after it.
                    null;
                end;
            end if;
        end if;
        execute format('alter table %s drop constraint postrider_new_days', fallback);
        return true;
    end if;
    if coalesce(pg_relation_size(fallback), 0) <= small_bytes then
        perform postrider.create_outbox_partitions();
        return false;
    end if;
    select min(day) into first_day from generate_series((clock_timestamp() + lifetime)::date + 1, end_day - 1, '1 day') day
    where to_regclass('postrider.outbox_' || to_char(day, 'YYYYMMDD')) is null;
    if first_day is null then
        return false;
    end if;
    perform postrider.require_trusted_code(fallback, 'select');
    execute format('select coalesce(max(occurred_at)::date + 1, $1) from %s where occurred_at >= $1 and occurred_at < $2', fallback)
    into first_day using first_day, end_day;
    if first_day >= end_day then
        return false;
    end if;
    execute format('alter table %s add constraint postrider_new_days
        check (occurred_at < %L or occurred_at >= %L or postrider.has_expired(%L)) not valid',
        fallback, first_day::timestamptz, end_day::timestamptz, clock_timestamp() + lifetime);
    return true;
end
$$;
comment on function postrider.advance_outbox_partitions is
    'Internal: takes one step towards the outbox partitions of the next seven days. Use postrider prune.';

grant execute on function postrider.has_expired, postrider.advance_outbox_partitions to public;

-- The partition's last moment must be older than older_than. The results are null if there is no such partition. A call
-- drops only one, because its locks last until the transaction ends. A partition is kept while one of its rows was
-- written within older_than, is not delivered by every relay, may be in a gap, or has a failed or waiting event in
-- postrider.quarantine. A scheduled event does not keep it: the relay has stored the whole message and sends it, but it can
-- no longer be replayed. `postrider prune` lists the OIDs of further partitions to keep in the setting
-- postrider.kept_partitions, because only it knows the filters, the marks and the described consumers.
--
-- To drop a partition takes ACCESS EXCLUSIVE on the outbox, for a moment. (To detach it concurrently takes less, and is
-- refused where there is a default partition.) Inserts queue behind who waits for that lock, so it gives up after 50 ms:
-- then call again. While it makes sure that no row is new, inserts into that old partition wait, and so do updates and
-- deletes that do not name occurred_at.
create or replace function postrider.drop_outbox_partition(
    older_than interval, slot text default 'postrider', clock timestamptz default now(),
    out dropped text, out events bigint)
language plpgsql security definer
set search_path = pg_catalog, pg_temp set timezone = 'GMT' set datestyle = 'ISO' set lock_timeout = '50ms'
set constraint_exclusion = off set row_security = off as $$
declare
    delivered jsonb;
    settled bigint;
    old regclass;
    look text;
    kept bigint;
    latest timestamptz;
    cutoff constant timestamptz := clock - older_than;
    -- The outbox of an earlier release lacks these columns.
    columns constant name[] := array(select attname from pg_attribute where attrelid = 'postrider.outbox'::regclass);
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        raise exception 'drop_outbox_partition has to see what is new: call it at isolation level read committed';
    end if;
    if not exists (select from pg_replication_slots s
            where s.slot_name = slot and s.database = current_database() and s.wal_status <> 'lost')
        and not exists (select from postrider.relay r where r.slot = drop_outbox_partition.slot and r.source = 'polling') then
        raise exception 'the slot "%" does not exist in this database, or is lost: nothing is dropped', slot;
    end if;
    for old in
        select p.partition from (
            select c.oid::regclass as partition,
                substring(pg_get_expr(c.relpartbound, c.oid) from $re$ TO \('([^']+)'\)$re$)::timestamptz as ends
            from pg_inherits i join pg_class c on c.oid = i.inhrelid
            where i.inhparent = 'postrider.outbox'::regclass) p
        where p.ends <= cutoff and not exists (select from pg_partition_tree(p.partition) t
            where t.relid::oid = any (nullif(current_setting('postrider.kept_partitions', true), '')::oid[]))
        order by p.ends
    loop
        if delivered is null then
            select jsonb_object_agg(l.relation, l.below) into delivered from (
                select d.relation, min(d.below) as below
                from postrider.delivered_below(slot, '{postrider.outbox}') d group by 1) l;
        end if;
        select min(coalesce((delivered ->> p.relid::oid::text)::bigint, 0)) into settled from pg_partition_tree(old) p;
        perform postrider.require_trusted_code(old, 'select');
        look := format($look$
            select count(*), count(*) filter (where
                x.next - ((x.next - t.xmin::text::bigint) & 4294967295) >= $1
                or coalesce(case when %2$s >= 1e15 then %2$s >= extract(epoch from $2) * 1000000 end,
                    $2 < now() and x.next - ((x.next - t.xmin::text::bigint) & 4294967295) >= (select postrider.ended_below($2)))
                or exists (select from postrider.quarantine q
                    where q.outbox_id = t.id::text and q.state in ('parked', 'released', 'waiting'))
                or (t.aggregate_type, t.aggregate_id) in (select q.aggregate_type, q.aggregate_id
                    from postrider.quarantine q where q.outbox_id is null and q.state in ('parked', 'released'))),
                max(greatest(t.occurred_at, case when %3$s < $2 then %3$s end))
            from %1$s t, (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint as next) x$look$, old,
            case when 'insert_order' = any (columns) then 't.insert_order' else 'null::bigint' end,
            case when 'due_at' = any (columns) then 't.due_at' else 'null::timestamptz' end);
        execute look into events, kept, latest using settled, cutoff;
        continue when kept > 0;
        execute format('lock table %s in share mode', old);
        execute look into events, kept, latest using settled, cutoff;
        continue when kept > 0;
        dropped := old::text;
        perform postrider.record_pruned('postrider.outbox'::regclass, latest);
        -- A recovery must not take these rows for lost ones. See "Deleted rows" in coverage.sql.
        if has_table_privilege('postrider.relay', 'update') then
            update postrider.relay r set coverage = r.coverage || jsonb_build_object('finished',
                coalesce(r.coverage -> 'finished', '[]') || (select jsonb_agg(p.relid::oid::bigint) from pg_partition_tree(old) p))
            where r.coverage ->> 'cluster' = (select c.system_identifier::text from pg_control_system() c)
                and r.coverage -> 'relations' ? old::oid::text and (r.coverage -> 'finished' @> old::oid::text::jsonb) is not true;
        end if;
        execute format('drop table %s', old);
        return;
    end loop;
    events := null;
end
$$;
comment on function postrider.drop_outbox_partition is
    'Drops the oldest outbox partition that is old enough and delivered, and returns its name and its number of events.';

revoke execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition from public;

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
