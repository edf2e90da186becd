-- Deferred messages: keeps each aggregate in order while its handler fails. Run this file after inbox.sql, which
-- `postrider init --inbox` does. It does not commit, and it can be run again.
--
-- A message that fails is stored whole and then acknowledged. Later messages of its aggregate are stored behind it.
-- The first stored message of an aggregate is its head, and only a head is retried. A consumer works as follows:
--
--   For a delivery      Claim it with inbox_claim_in_order, and handle it as usual. If the handler fails, or the
--                       verdict is defer, early or mismatch, roll back, call inbox_defer, and then acknowledge.
--   Once a second       Call inbox_take. If it returns a message, claim that with inbox_claim_in_order, handle it,
--                       commit or roll back, and then call inbox_settle.
--
-- A retry costs more than a delivery, so an aggregate must get back to ordinary deliveries while its traffic continues.
-- Once its head has been handled, it is catching up: its next head is taken first (see inbox_priority), and new
-- deliveries are stored more slowly than stored ones are handled (see inbox_admit).
--
-- The handler's transaction reads the table of deferred messages, but never writes or locks it. The inbox row alone
-- guarantees one effect. Every function that writes runs in a short READ COMMITTED transaction of its own, under an
-- advisory lock on the aggregate. No function waits for a handler while it holds that lock.
--
-- The functions turn off other plans than index scans, because a plan that is cached while the table is empty must
-- still be good when the table is large.

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{inbox_defer, inbox_claim}';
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

-- The states of a message are:
--
--   retrying   It is a head, and is tried again at due_at.
--   blocked    It waits behind the head of its aggregate.
--   stopped    It waits for an operator. It is a head, unless its key is null.
--
-- Do not delete rows with DELETE, because the next message would not become the head. Use inbox_discard.
create table if not exists postrider.inbox_deferred (
    number         bigint generated always as identity primary key,  -- the order of arrival
    consumer       text not null,
    queue          text not null,           -- only a consumer of this queue retries the message
    source         text not null,
    message_id     text,                    -- null if the message has no usable id
    aggregate      text,
    seq            bigint,
    key            uuid,                    -- identifies the aggregate; null if the message blocks no other
    rank           bigint not null,         -- with number, the order within the aggregate
    state          text not null check (state in ('retrying', 'blocked', 'stopped')),
    reason         text,                    -- failed, early, poison, crashed, mismatch, invalid or other_queue; null before an attempt
    last_error     text,
    attempts       integer not null default 0,  -- the failed attempts since it was stored or an operator retried it
    crashes        integer not null default 0,  -- the consecutive attempts that ran alone and did not finish
    takes          bigint not null default 0,   -- identifies the latest attempt
    running        text check (running in ('beside others', 'alone')),  -- set from inbox_take to inbox_settle
    deferred_at    timestamptz not null default clock_timestamp(),
    failing_since  timestamptz,             -- retry_for counts from here
    stopped_at     timestamptz,
    due_at         timestamptz,             -- of a head: its next attempt, or its next comparison with the inbox
    bytes          bigint not null,
    content_sha256 bytea not null,
    properties     bytea not null,          -- everything but the body, in the caller's format
    body           bytea not null,
    priority       smallint not null default 3,  -- of a head: see inbox_priority
    credit         integer,                 -- of a head whose aggregate is catching up: see inbox_admit
    taken_at       timestamptz,             -- when the latest attempt began
    failed_seconds float8 not null default 0,   -- how long its failed retries have taken together
    copy_of        text                     -- the other queue that has delivered it too: see inbox_store_copy
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_deferred';
    comment on table postrider.inbox_deferred is
        'Acknowledged messages that wait for a retry, for an earlier message or for an operator. Delete only with inbox_discard.';
end if;

if exists (select from pg_class c where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred'
    and not array(select attname::text from pg_attribute where attrelid = c.oid) @>
        '{priority, credit, taken_at, failed_seconds, copy_of}') then
    step := 'columns of the table postrider.inbox_deferred';
    alter table postrider.inbox_deferred
        add column if not exists priority smallint not null default 3,
        add column if not exists credit integer,
        add column if not exists taken_at timestamptz,
        add column if not exists failed_seconds float8 not null default 0,
        add column if not exists copy_of text;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_order') then
    step := 'index postrider.inbox_deferred_order';
    create index if not exists inbox_deferred_order on postrider.inbox_deferred (key, rank, number) where key is not null;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_due') then
    step := 'index postrider.inbox_deferred_due';
    create index if not exists inbox_deferred_due on postrider.inbox_deferred
        (consumer, queue, due_at) where due_at is not null;
end if;

-- The names form an array so that the planner cannot use the previous index in place of this one, or the reverse.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_priority') then
    step := 'index postrider.inbox_deferred_priority';
    create index if not exists inbox_deferred_priority on postrider.inbox_deferred
        ((array[consumer, queue]), priority, due_at) where due_at is not null;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_credit') then
    step := 'index postrider.inbox_deferred_credit';
    create index if not exists inbox_deferred_credit on postrider.inbox_deferred (key, due_at) where credit is not null;
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_id') then
    step := 'index postrider.inbox_deferred_id';
    create index if not exists inbox_deferred_id on postrider.inbox_deferred (message_id) where message_id is not null;
end if;

-- The next two indexes serve the operator's commands. An aggregate is hashed because it can have any length.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_stopped') then
    step := 'index postrider.inbox_deferred_stopped';
    create index if not exists inbox_deferred_stopped on postrider.inbox_deferred (number) where state = 'stopped';
end if;

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_aggregate') then
    step := 'index postrider.inbox_deferred_aggregate';
    create index if not exists inbox_deferred_aggregate on postrider.inbox_deferred (hashtextextended(aggregate, 0));
end if;

-- Finds a consumer's oldest message for the alerts. The collation keeps other statements from choosing this index.
if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_deferred_age') then
    step := 'index postrider.inbox_deferred_age';
    create index if not exists inbox_deferred_age on postrider.inbox_deferred (consumer collate "C", deferred_at);
end if;

-- A number is skipped, and its row deleted, when the aggregate reaches it.
create table if not exists postrider.inbox_discarded_seq (
    key uuid not null,
    seq bigint not null,
    primary key (key, seq)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_discarded_seq'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_discarded_seq';
    comment on table postrider.inbox_discarded_seq is 'Internal: the sequence numbers of discarded messages.';
end if;

create table if not exists postrider.inbox_limit (
    consumer text primary key,
    messages bigint not null default 1000000 check (messages > 0),
    bytes    bigint not null default 4294967296 check (bytes > 0)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_limit'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_limit';
    comment on table postrider.inbox_limit is 'How much a consumer may defer. A consumer without a row has the defaults.';
end if;

create table if not exists postrider.inbox_usage (
    consumer   text primary key,
    messages   bigint not null,
    bytes      bigint not null,
    counted_at timestamptz not null
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_usage'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_usage';
    comment on table postrider.inbox_usage is
        'Internal: the latest count of a consumer''s deferred messages, which inbox_is_full compares with the limits.';
end if;

create table if not exists postrider.inbox_turn (
    consumer   text not null,
    queue      text not null,
    priority   smallint not null,  -- or -1, for all messages that have failed: see inbox_settle
    not_before timestamptz not null,
    primary key (consumer, queue, priority)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_turn'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_turn';
    comment on table postrider.inbox_turn is
        'Internal: when the deferred messages of a priority may next go ahead of more urgent ones. See inbox_turn_has_come.';
end if;

create table if not exists postrider.inbox_serial (
    consumer text not null,
    queue    text not null,
    slot     smallint not null,
    primary key (consumer, queue, slot)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_serial'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_serial';
    comment on table postrider.inbox_serial is
        'Internal: rows that reveal an outdated snapshot in REPEATABLE READ. See inbox_require_fresh_snapshot.';
end if;

create table if not exists postrider.inbox_partitioned (
    consumer text not null,
    queue    text not null,
    moved_to bigint default 0,  -- the number of the last message that inbox_move_adopted has examined; null when done
    primary key (consumer, queue)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_partitioned'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_partitioned';
    comment on table postrider.inbox_partitioned is
        'Internal: the queues whose partitions a consumer reads with one handler. See inbox_adopt_partitions.';
end if;

create table if not exists postrider.inbox_renamed (
    consumer text not null,
    old_name text not null,
    new_name text not null,
    primary key (consumer, old_name)
);

if not exists (select from pg_class where relnamespace = to_regnamespace('postrider') and relname = 'inbox_renamed'
    and (obj_description(oid, 'pg_class') is not null or not pg_has_role(relowner, 'usage'))) then
    step := 'comment on the table postrider.inbox_renamed';
    comment on table postrider.inbox_renamed is 'Internal: the earlier names of a consumer''s queues. See inbox_rename_queue.';
end if;

-- pg_dump has to read every table. A role that may read the internal table inbox_usage takes backups, so it gets the
-- same privilege on the tables that later releases have added. Add each new table of the inbox to both lists.
if exists (select from pg_class model, aclexplode(model.relacl) reader,
        unnest('{inbox_pruning, inbox_turn, inbox_partitioned, inbox_renamed, inbox_serial}'::name[]) added (name)
    where model.relnamespace = to_regnamespace('postrider') and model.relname = 'inbox_usage'
    and reader.privilege_type = 'SELECT' and reader.grantee <> model.relowner and pg_has_role(model.relowner, 'usage')
    and not exists (select from pg_class c left join aclexplode(c.relacl) a on true
        where c.relnamespace = model.relnamespace and c.relname = added.name
        and (a.grantee = reader.grantee and a.privilege_type = 'SELECT' or not pg_has_role(c.relowner, 'usage')))) then
    step := 'read privileges on the tables that were added to postrider.inbox';
    do $$
    declare
        statement text;
    begin
        for statement in
            select format('grant select on postrider.%I to %s', c.relname,
                case reader.grantee when 0 then 'public' else reader.grantee::regrole::text end)
            from pg_class model, aclexplode(model.relacl) reader, pg_class c
            where model.oid = 'postrider.inbox_usage'::regclass
            and reader.privilege_type = 'SELECT' and reader.grantee <> model.relowner
            and c.relnamespace = model.relnamespace and pg_has_role(c.relowner, 'usage')
            and c.relname = any ('{inbox_pruning, inbox_turn, inbox_partitioned, inbox_renamed, inbox_serial}'::name[])
        loop
            execute statement;
        end loop;
    end
    $$;
end if;

create or replace function postrider.inbox_limits(consumer text, out messages bigint, out bytes bigint)
language sql stable security definer set search_path = pg_catalog, pg_temp as $$
    select coalesce(min(l.messages), 1000000), coalesce(min(l.bytes), 4294967296)
    from postrider.inbox_limit l where l.consumer = inbox_limits.consumer
$$;
comment on function postrider.inbox_limits is 'Returns how many messages and bytes a consumer may defer.';
revoke execute on function postrider.inbox_limits from public;
grant execute on function postrider.inbox_limits to postrider_consumer;

-- A message without an aggregate is an aggregate of its own.
create or replace function postrider.inbox_key(consumer text, source text, aggregate text, message_id text)
returns uuid language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return encode(substr(sha256(convert_to(
        array[consumer, source, aggregate, case when aggregate is null then message_id end]::text,
        case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end)), 1, 16), 'hex');
end
$$;
comment on function postrider.inbox_key is 'Internal: returns a key that identifies an aggregate of any length.';
revoke execute on function postrider.inbox_key from public;

-- Messages without an aggregate that are stored for their deliveries, and not for a failure, must keep their order. They
-- form the line of their queue, which works like an aggregate. No aggregate has this key, because a source is never null.
create or replace function postrider.inbox_line_key(consumer text, queue text)
returns uuid language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return postrider.inbox_key(consumer, null, queue, null);
end
$$;
comment on function postrider.inbox_line_key is
    'Internal: returns the key under which messages without an aggregate wait in their order of arrival.';
revoke execute on function postrider.inbox_line_key from public;

create or replace function postrider.inbox_require_read_committed()
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if current_setting('transaction_isolation') not in ('read committed', 'read uncommitted') then
        raise exception 'deferred messages can be changed in READ COMMITTED only, this transaction is %',
            upper(current_setting('transaction_isolation'))
            using errcode = 'PR001', hint = 'begin it with: begin isolation level read committed';
    end if;
end
$$;
comment on function postrider.inbox_require_read_committed is
    'Internal: raises unless the transaction sees what others commit while it waits for a lock.';
revoke execute on function postrider.inbox_require_read_committed from public;

create or replace function postrider.inbox_check_failure(reason text, retry_for interval)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if reason not in ('failed', 'early', 'poison', 'crashed', 'mismatch', 'redelivered') then
        raise exception 'reason must be failed, early, poison, crashed, mismatch, redelivered or null'
            using errcode = 'PR004';
    end if;
    if retry_for is null or retry_for < interval '0' then
        raise exception 'retry_for must not be null or negative' using errcode = 'PR004';
    end if;
end
$$;
comment on function postrider.inbox_check_failure is 'Internal: raises unless the arguments can describe a failure.';
revoke execute on function postrider.inbox_check_failure from public;

create or replace function postrider.inbox_base_name(queue text)
returns text language sql immutable set search_path = pg_catalog, pg_temp as $$
    select substring(queue from '^(.+)[.](0|[1-9][0-9]{0,2})$')
$$;
comment on function postrider.inbox_base_name is
    'Internal: returns the name of a partition without its number, such as billing for billing.3, or null for other queues.';
revoke execute on function postrider.inbox_base_name from public;

-- A caller that stores a message waits for inbox_adopt_partitions.
create or replace function postrider.inbox_owning_queue(consumer text, queue text, storing boolean default false)
returns text language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
begin
    if queue !~ '[.][0-9]+$' then
        return queue;
    elsif storing then
        perform pg_advisory_xact_lock_shared(1886352250, hashtext(consumer));
    end if;
    return coalesce((select max(p.queue) from postrider.inbox_partitioned p
        where p.consumer = consumer and p.queue in (queue, postrider.inbox_base_name(queue))), queue);
end
$$;
comment on function postrider.inbox_owning_queue is
    'Internal: returns the name under which the messages of a queue are stored.';
revoke execute on function postrider.inbox_owning_queue from public;

-- A caller that does not know its queue passes an empty name or the source. Such a name differs from no other.
create or replace function postrider.inbox_queues_differ(consumer text, source text, one text, another text)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_variable
begin
    if (one <> another and one not in ('', source) and another not in ('', source)) is not true then
        return false;
    end if;
    return (select count(distinct coalesce(r.new_name, owning.name)) = 2
        from unnest(array[postrider.inbox_owning_queue(consumer, one), postrider.inbox_owning_queue(consumer, another)])
            owning (name)
        left join postrider.inbox_renamed r on r.consumer = consumer and r.old_name = owning.name);
end
$$;
comment on function postrider.inbox_queues_differ is
    'Internal: says whether two names are known to belong to different queues of a consumer.';
revoke execute on function postrider.inbox_queues_differ from public;

-- Stop the processes that read the old queue first.
create or replace function postrider.inbox_rename_queue(consumer text, old_name text, new_name text)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_variable
begin
    perform postrider.inbox_check(consumer, '-', '');
    if (octet_length(old_name) <= 255 and octet_length(new_name) between 1 and 255 and old_name <> new_name) is not true then
        raise exception 'old_name and new_name must differ, and have up to 255 bytes' using errcode = 'PR004';
    end if;
    delete from postrider.inbox_renamed r where r.consumer = consumer and r.old_name in (old_name, new_name);
    update postrider.inbox_renamed r set new_name = new_name where r.consumer = consumer and r.new_name = old_name;
    insert into postrider.inbox_renamed values (consumer, old_name, new_name);
    update postrider.inbox_deferred d set queue = new_name where d.consumer = consumer and d.queue = old_name;
    delete from postrider.inbox_deferred d where d.consumer = consumer and d.copy_of is not null
        and not postrider.inbox_queues_differ(consumer, '', d.queue, d.copy_of);
end
$$;
comment on function postrider.inbox_rename_queue is
    'For operators: moves deferred messages to a queue''s new name, and makes copies from the two names duplicates.';
revoke execute on function postrider.inbox_rename_queue from public;

-- A call moves so few messages that no statement timeout is reached. It returns how many it has moved, or null if there was
-- nothing left to examine or another call is at work.
create or replace function postrider.inbox_move_adopted(consumer text, queue text)
returns bigint language plpgsql set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_variable
declare
    previous bigint;
    reached  bigint;
    moved    bigint;
begin
    select p.moved_to into previous from postrider.inbox_partitioned p
        where p.consumer = consumer and p.queue = queue and p.moved_to is not null for update skip locked;
    if not found then
        return null;
    end if;
    select d.number into reached from postrider.inbox_deferred d
        where d.number > previous and d.consumer = consumer order by d.number offset 4999 limit 1;
    -- A time in the past could lie behind the bookmark of inbox_take.
    update postrider.inbox_deferred d
        set queue = queue, due_at = case when d.due_at < clock_timestamp() then clock_timestamp() else d.due_at end
        where d.number > previous and d.number <= coalesce(reached, 9223372036854775807)
        and d.consumer = consumer and d.queue <> queue and postrider.inbox_owning_queue(consumer, d.queue) = queue;
    get diagnostics moved = row_count;
    update postrider.inbox_partitioned p set moved_to = reached where p.consumer = consumer and p.queue = queue;
    return moved;
end
$$;
comment on function postrider.inbox_move_adopted is
    'Internal: gives the next few thousand messages of adopted partitions the name of their queue.';
revoke execute on function postrider.inbox_move_adopted from public;

-- If there are very many messages, inbox_take starts to move the rest within a minute. From then on, a process that still
-- reads a single partition also stores and takes them under the queue's name.
create or replace function postrider.inbox_adopt_partitions(consumer text, queue text)
returns bigint language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
#variable_conflict use_variable
begin
    perform postrider.inbox_require_read_committed();
    perform postrider.inbox_check(consumer, '-', '');
    if (octet_length(queue) between 1 and 255) is not true then
        raise exception 'queue must have 1 to 255 bytes' using errcode = 'PR004';
    end if;
    insert into postrider.inbox_partitioned values (consumer, queue) on conflict do nothing;
    if not found then
        return 0;
    end if;
    perform pg_advisory_xact_lock(1886352250, hashtext(consumer));
    return postrider.inbox_move_adopted(consumer, queue);
end
$$;
comment on function postrider.inbox_adopt_partitions is
    'Internal: makes the deferred messages of a queue''s partitions belong to the queue, and returns how many it has moved.';
revoke execute on function postrider.inbox_adopt_partitions from public;
grant execute on function postrider.inbox_adopt_partitions to postrider_consumer;

-- A caller that runs no retries passes no queue.
create or replace function postrider.inbox_stranded(consumer text, queue text default null)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    own    text := postrider.inbox_owning_queue(consumer, queue);
    queues text;
begin
    with recursive stored (name) as (
        select min(d.queue) from postrider.inbox_deferred d where d.consumer = consumer and d.due_at is not null
        union all
        select (select min(d.queue) from postrider.inbox_deferred d
            where d.consumer = consumer and d.queue > s.name and d.due_at is not null)
        from stored s where s.name is not null)
    select case count(*) when 1 then 'queue ' else 'queues ' end || string_agg('"' || s.name || '"', ', ') into queues
        from stored s where s.name is not null and postrider.inbox_owning_queue(consumer, s.name) is distinct from own;
    return 'the consumer ' || consumer || ' has deferred messages from the ' || queues || case
        when queue is null then '. This process runs no retries, so they stay there unless another does.'
            || ' A Processor before 0.15.0 must call run_due, and a loop before 0.14.0 needs retry_for.'
        else ', but this process retries only those from "' || own || '". If no other process retries them,'
            || ' move them as described under "Renaming a queue" in deferred-special-cases.md.' end;
end
$$;
comment on function postrider.inbox_stranded is
    'Internal: returns a warning if the consumer has deferred messages that the caller will not retry, and otherwise null.';
revoke execute on function postrider.inbox_stranded from public;
grant execute on function postrider.inbox_stranded to postrider_consumer;

-- Of the heads that are due, inbox_take prefers the lowest number:
--   0        is set by inbox_take, for an attempt after which the message has to run alone unless it finishes
--   1        its aggregate is catching up
--   2        it has not failed, or it is stopped and only has to be compared with the inbox
--   3 to 10  it has failed; the more time its attempts have wasted, the higher the number
--
-- Each failure counts as 10 ms more than it took, because the duration of the first is unknown.
create or replace function postrider.inbox_priority(head postrider.inbox_deferred)
returns smallint language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return case
        when head.credit is not null then 1
        when head.state = 'stopped' then 2
        else 2 + width_bucket(head.failed_seconds + head.attempts * 0.01,
            '{0.005, 0.015, 0.1, 0.4, 1.6, 6.4, 25, 100}'::float8[]) end;
end
$$;
comment on function postrider.inbox_priority is
    'Internal: returns the priority of an aggregate''s first deferred message while it is not running.';
revoke execute on function postrider.inbox_priority from public;

-- After each attempt, its priority has to wait twenty times as long as the attempt took. If the result is true, no other
-- transaction gets the same result until the caller's has ended.
create or replace function postrider.inbox_turn_has_come(consumer text, queue text, priority integer, moment timestamptz)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
begin
    perform from postrider.inbox_turn t
        where t.consumer = consumer and t.queue = queue and t.priority = priority and t.not_before <= moment
        for update skip locked;
    if found then
        return true;
    end if;
    perform from postrider.inbox_turn t where t.consumer = consumer and t.queue = queue and t.priority = priority;
    if not found and pg_try_advisory_xact_lock(1886352251, hashtext(consumer)) then
        insert into postrider.inbox_turn values (consumer, queue, priority, clock_timestamp() + interval '1 second')
            on conflict do nothing;
    end if;
    return false;
end
$$;
comment on function postrider.inbox_turn_has_come is
    'Internal: says whether a priority that is being passed over may have one attempt, so that no message waits forever.';
revoke execute on function postrider.inbox_turn_has_come from public;

create or replace function postrider.inbox_postpone_turn(head postrider.inbox_deferred, pause interval)
returns void language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
begin
    update postrider.inbox_turn t set not_before = clock_timestamp() + pause
        where t.ctid = (select o.ctid from postrider.inbox_turn o
            where o.consumer = head.consumer and o.queue = head.queue and o.priority = head.priority
            for update skip locked);
end
$$;
comment on function postrider.inbox_postpone_turn is
    'Internal: sets the time of the next turn of a message''s priority, unless another transaction is doing so.';
revoke execute on function postrider.inbox_postpone_turn from public;

-- `starts` has, for each priority from 0 on, a time before which it has no due head. Those times are returned as they are
-- now.
create or replace function postrider.inbox_due_priorities(
    consumer     text,
    queue        text,
    earliest     timestamptz,
    moment       timestamptz,
    inout starts timestamptz[],
    out priorities integer[]
)
language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    head     record;
    crowding interval := '0';
    promoted boolean := false;
begin
    priorities := '{}';
    for candidate in 0..10 loop
        select d.due_at, d.failed_seconds / greatest(d.attempts, 1) * interval '1 second' as usual_duration into head
            from postrider.inbox_deferred d
            where array[d.consumer, d.queue] = array[consumer, queue] and d.priority = candidate
            and d.due_at between greatest(starts[candidate + 1], earliest) and moment order by d.due_at limit 1;
        starts[candidate + 1] := coalesce(head.due_at, moment);
        continue when head.due_at is null;
        -- A turn can make one more aggregate catch up. If too many did so at once, none would get far. Turns therefore
        -- become rarer as those aggregates wait for each other.
        if candidate = 1 then
            crowding := 30 * (moment - head.due_at);
        end if;
        if priorities[1] > 0 and not promoted and moment - head.due_at > interval '2 seconds' + 20 * head.usual_duration
        then
            promoted := postrider.inbox_turn_has_come(consumer, queue, candidate, moment - crowding);
            if promoted then
                priorities := candidate || priorities;
                continue;
            end if;
        end if;
        priorities := priorities || candidate;
    end loop;
end
$$;
comment on function postrider.inbox_due_priorities is
    'Internal: returns the priorities that have due messages, in the order in which inbox_take tries them.';
revoke execute on function postrider.inbox_due_priorities from public;

-- While the aggregate is catching up, each handled message earns one credit and each stored one costs two. It therefore
-- becomes empty after about twice as many retries as it had messages, however busy it is. Nothing waits for a head that has
-- not moved for three seconds, because it may hang or have no worker. The caller has locked the aggregate.
create or replace function postrider.inbox_admit(key uuid)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    recently timestamptz := clock_timestamp() - interval '3 seconds';
    head     record;
begin
    select d.number, d.credit into head from postrider.inbox_deferred d
        where d.key = inbox_admit.key and d.credit is not null and d.due_at > recently
        and coalesce(d.taken_at, d.due_at) > recently order by d.due_at limit 1;
    if head.credit >= 2 then
        update postrider.inbox_deferred d set credit = head.credit - 2 where d.number = head.number;
    end if;
    return coalesce(head.credit >= 2, true);
end
$$;
comment on function postrider.inbox_admit is
    'Internal: says whether a delivery may now be stored behind the deferred messages of its aggregate.';
revoke execute on function postrider.inbox_admit from public;

-- The index is read backwards, because the entries of handled messages remain at the front until the table is vacuumed.
create or replace function postrider.inbox_last_rank(key uuid)
returns bigint language plpgsql stable set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
begin
    return (select d.rank from postrider.inbox_deferred d where d.key = inbox_last_rank.key
        order by d.rank desc, d.number desc limit 1);
end
$$;
comment on function postrider.inbox_last_rank is
    'Internal: returns the rank of the last stored message of an aggregate, or null if it has none.';
revoke execute on function postrider.inbox_last_rank from public;

create or replace function postrider.inbox_known(message postrider.inbox_deferred)
returns text language plpgsql stable
set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
declare
    held record;
begin
    select i.status, i.content_sha256, i.queue into held from postrider.inbox i
        where i.consumer = message.consumer and i.source = message.source and i.message_id = message.message_id;
    if held.status = 'completed' then
        return case
            when held.content_sha256 <> message.content_sha256 then 'mismatch'
            when postrider.inbox_queues_differ(message.consumer, message.source, message.queue, held.queue) then 'other_queue'
            else 'duplicate' end;
    end if;
    if message.seq is not null and message.seq <= (select s.last_seq from postrider.inbox_sequence s
        where s.consumer = message.consumer and s.source = message.source and s.aggregate = message.aggregate)
    then
        return 'stale';
    end if;
    return null;
end
$$;
comment on function postrider.inbox_known is
    'Internal: says whether a deferred message is a duplicate, a mismatch, stale or a copy from another queue, or else null.';
revoke execute on function postrider.inbox_known from public;

create or replace function postrider.inbox_handled_from(consumer text, source text, message_id text)
returns text language plpgsql stable set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
#variable_conflict use_variable
begin
    return (select i.queue from postrider.inbox i
        where i.consumer = consumer and i.source = source and i.message_id = message_id);
end
$$;
comment on function postrider.inbox_handled_from is
    'Internal: returns the queue from which a message was handled, or null if that is unknown.';
revoke execute on function postrider.inbox_handled_from from public;

-- Two queues have delivered one message to one consumer name. If they have different handlers, skipping the second would
-- lose its effect. If the queue was renamed, handling it would repeat the effect. The copy therefore waits for an operator.
--
-- It is stored under a source of its own, in which a retry can claim it. It is also an aggregate of its own, so that a
-- decision about one copy releases no other. `other` defaults to the queue from which the message was handled. The
-- result is the copy's state, or `duplicate` if it has been handled or discarded. The caller has locked the aggregate.
create or replace function postrider.inbox_store_copy(message postrider.inbox_deferred, other text default null)
returns text language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    state text;
begin
    other := coalesce(other, postrider.inbox_handled_from(message.consumer, message.source, message.message_id));
    message.source := message.source || '@' || message.queue;
    if octet_length(message.source) > 255 then
        message.source := '@' || postrider.inbox_key(message.consumer, message.source, null, null);
    end if;
    message.seq := null;
    message.key := postrider.inbox_key(message.consumer, message.source, null, message.message_id);
    select d.state into state from postrider.inbox_deferred d where d.key = message.key;
    if found then
        return state;
    elsif postrider.inbox_known(message) is not null then
        return 'duplicate';
    end if;
    insert into postrider.inbox_deferred (
        consumer, queue, source, message_id, aggregate, key, rank, state, reason, copy_of, stopped_at, due_at, priority,
        bytes, content_sha256, properties, body, last_error)
    values (
        message.consumer, message.queue, message.source, message.message_id, message.aggregate, message.key, 0,
        'stopped', 'other_queue', other, clock_timestamp(), clock_timestamp() + interval '1 second', 2,
        message.bytes, message.content_sha256, message.properties, message.body,
        format('the consumer has also received this message from the queue "%s". If each queue needs its own effect, retry'
            || ' the message, and give each queue its own consumer name. If the queue was renamed, run:'
            || ' select postrider.inbox_rename_queue(%L, %L, %L)', other, message.consumer, other, message.queue));
    return 'stopped';
end
$$;
comment on function postrider.inbox_store_copy is
    'Internal: stores a message as stopped, because the consumer has received it from another queue too.';
revoke execute on function postrider.inbox_store_copy from public;

-- The function does nothing while a handler has locked the number. The next message is then early, which leads to another
-- call.
create or replace function postrider.inbox_skip_discarded(message postrider.inbox_deferred)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    aggregate_key uuid := postrider.inbox_key(message.consumer, message.source, message.aggregate, message.message_id);
    handled bigint;
    reached bigint;
begin
    if (select max(d.seq) from postrider.inbox_discarded_seq d where d.key = aggregate_key) is null then
        return false;
    end if;
    select s.last_seq into handled from postrider.inbox_sequence s
        where s.consumer = message.consumer and s.source = message.source and s.aggregate = message.aggregate
        for update skip locked;
    if not found then
        return false;
    end if;
    reached := handled;
    while reached < 9223372036854775807 loop
        perform from postrider.inbox_discarded_seq d where d.key = aggregate_key and d.seq = reached + 1;
        exit when not found;
        reached := reached + 1;
    end loop;
    delete from postrider.inbox_discarded_seq d where d.key = aggregate_key and d.seq <= reached;
    update postrider.inbox_sequence s set last_seq = reached, updated_at = clock_timestamp()
        where s.consumer = message.consumer and s.source = message.source and s.aggregate = message.aggregate
        and reached > handled;
    return reached > handled;
end
$$;
comment on function postrider.inbox_skip_discarded is
    'Internal: moves an aggregate''s sequence number past the discarded numbers that come next, and says whether it has.';
revoke execute on function postrider.inbox_skip_discarded from public;

-- The new head is due at once. An aggregate that is catching up starts with a little credit, so that the deliveries of a
-- quiet one never wait. The caller has locked the aggregate.
create or replace function postrider.inbox_promote_next(head postrider.inbox_deferred, catching_up boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
begin
    update postrider.inbox_deferred d
        set state = 'retrying', due_at = clock_timestamp(), taken_at = null,
            priority = case when catching_up then 1 else 2 end,
            credit = case when catching_up then coalesce(head.credit + 1, 4) end
        where d.number = (select n.number from postrider.inbox_deferred n
            where n.key = head.key and (n.key, n.rank, n.number) > (head.key, head.rank, head.number)
            order by n.rank, n.number limit 1);
end
$$;
comment on function postrider.inbox_promote_next is 'Internal: makes the message behind a head the new head.';
revoke execute on function postrider.inbox_promote_next from public;

-- The function does nothing for a message that is not in a line. The caller has locked the aggregate.
create or replace function postrider.inbox_leave_line(head postrider.inbox_deferred)
returns void language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
declare
    own_key uuid := postrider.inbox_key(head.consumer, head.source, null, head.message_id);
begin
    if head.aggregate is null and head.key <> own_key then
        update postrider.inbox_deferred d set key = own_key where d.number = head.number;
        perform postrider.inbox_promote_next(head, catching_up => false);
    end if;
end
$$;
comment on function postrider.inbox_leave_line is 'Internal: lets the other messages of a line overtake its head.';
revoke execute on function postrider.inbox_leave_line from public;

-- A mismatch or a copy from another queue is kept for an operator, and any other message is deleted. If it was the head,
-- the aggregate is then catching up, unless an operator has discarded the message. The caller has locked the aggregate.
create or replace function postrider.inbox_remove(message postrider.inbox_deferred, verdict text)
returns void language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
begin
    if verdict = 'mismatch' then
        update postrider.inbox_deferred d
            set key = null, state = 'stopped', reason = 'mismatch', running = null, due_at = null, credit = null,
                stopped_at = clock_timestamp(), last_error = 'another message has this id and a different body'
            where d.number = message.number;
    else
        delete from postrider.inbox_deferred d where d.number = message.number;
    end if;
    if verdict = 'other_queue' then
        perform postrider.inbox_store_copy(message);
    end if;
    perform postrider.inbox_skip_discarded(message);
    if message.state <> 'blocked' then
        perform postrider.inbox_promote_next(message, catching_up => verdict <> 'discarded');
    end if;
end
$$;
comment on function postrider.inbox_remove is 'Internal: takes a deferred message out of its aggregate.';
revoke execute on function postrider.inbox_remove from public;

-- The pauses start at about a second and double up to about three minutes. The last attempt is made when retry_for ends.
create or replace function postrider.inbox_after_failure(
    head      postrider.inbox_deferred,
    reason    text,
    error     text,
    retry_for interval
)
returns postrider.inbox_deferred language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    moment timestamptz := clock_timestamp();
    pause  interval := least(2 ^ least(head.attempts, 8), 180) * (0.75 + random() / 2) * interval '1 second';
begin
    head.reason := reason;
    head.last_error := left(error, 10000);
    head.attempts := head.attempts + 1;
    head.failing_since := coalesce(head.failing_since, moment);
    if reason in ('failed', 'early') and moment - head.failing_since < retry_for then
        head.state := 'retrying';
        head.due_at := moment + least(pause, retry_for - (moment - head.failing_since));
    else
        head.state := 'stopped';
        head.stopped_at := moment;
        head.due_at := moment + interval '1 second';
    end if;
    head.credit := null;
    return head;
end
$$;
comment on function postrider.inbox_after_failure is
    'Internal: returns a deferred message as it is after a failed attempt: stopped, or due after a pause.';
revoke execute on function postrider.inbox_after_failure from public;

-- An exact counter would make all callers wait for one row. The messages are therefore counted at random, about a hundred
-- times while the table fills, and at intervals while it is full. A limit is typically exceeded by 1 %.
create or replace function postrider.inbox_is_full(consumer text, size bigint)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = on as $$
#variable_conflict use_column
declare
    allowed record := postrider.inbox_limits(inbox_is_full.consumer);
    used    postrider.inbox_usage;
    recount boolean;
begin
    select * into used from postrider.inbox_usage u where u.consumer = inbox_is_full.consumer;
    if used.messages >= allowed.messages or used.bytes >= allowed.bytes then
        recount := clock_timestamp() - used.counted_at
            not between interval '0' and greatest(used.messages * interval '10 microseconds', interval '0.5 seconds');
    else
        recount := random() < 100 * greatest(1::float8 / allowed.messages, size::float8 / allowed.bytes);
    end if;
    if recount then
        select count(*), coalesce(sum(d.bytes), 0) into used.messages, used.bytes
            from postrider.inbox_deferred d where d.consumer = inbox_is_full.consumer;
        if pg_try_advisory_xact_lock(1886352248, hashtext(inbox_is_full.consumer)) then
            insert into postrider.inbox_usage (consumer, messages, bytes, counted_at)
                values (inbox_is_full.consumer, used.messages, used.bytes, clock_timestamp())
                on conflict (consumer) do update
                set messages = excluded.messages, bytes = excluded.bytes, counted_at = excluded.counted_at;
        end if;
    end if;
    return coalesce(used.messages >= allowed.messages or used.bytes >= allowed.bytes, false);
end
$$;
comment on function postrider.inbox_is_full is
    'Internal: says whether a consumer has reached one of its limits for deferred messages.';
revoke execute on function postrider.inbox_is_full from public;

-- There is one more verdict than for inbox_claim:
--   defer  the aggregate has deferred messages: roll back, and call inbox_defer; nothing is written
--
-- The aggregate can be given without a sequence number. To retry a message from inbox_take, pass its number as
-- `taken`. The transaction then holds an advisory lock, which tells inbox_take that the attempt is still running.
create or replace function postrider.inbox_claim_in_order(
    consumer       text,
    message_id     text,
    source         text default '',
    content        bytea default null,
    aggregate      text default null,
    seq            bigint default null,
    start_at_one   boolean default false,
    content_sha256 bytea default null,
    taken          bigint default null
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_sort = off as $$
declare
    aggregate_key uuid;
begin
    if taken is not null then
        perform pg_advisory_xact_lock_shared(1886352247, (taken % 2147483648)::integer);
    else
        -- This repeats inbox_key and inbox_last_rank, because every message would pay for the two calls.
        aggregate_key := encode(substr(sha256(convert_to(
            array[consumer, source, aggregate, case when aggregate is null then message_id end]::text,
            case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end)), 1, 16), 'hex');
        perform from postrider.inbox_deferred d where d.key = aggregate_key order by d.rank desc, d.number desc limit 1;
        if found then
            return 'defer';
        end if;
    end if;
    return postrider.inbox_claim(consumer, message_id, source, content,
        case when seq is not null then aggregate end, seq, start_at_one, content_sha256);
end
$$;
comment on function postrider.inbox_claim_in_order is
    'Claims a message like inbox_claim, unless its aggregate has deferred messages.';
revoke execute on function postrider.inbox_claim_in_order from public;
grant execute on function postrider.inbox_claim_in_order to postrider_consumer;

-- In REPEATABLE READ, the snapshot is taken before inbox_claim_from waits for its lock, so it can lack the work of the call
-- that held the lock. A delivery therefore updates one row of inbox_serial, and a retry updates all rows of its queue.
-- PostgreSQL raises a serialization failure if such a row has changed since the snapshot, and the caller starts again.
-- SERIALIZABLE needs no such help.
create or replace function postrider.inbox_require_fresh_snapshot(consumer text, queue text, is_retry boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
#variable_conflict use_variable
declare
    slots constant integer := 32;
    name  constant text := consumer || '/' || queue;
    own   integer;
begin
    perform postrider.inbox_check(consumer, '-', '');
    -- The later claims of a batch have held the lock since the first.
    if current_setting('postrider.fresh_for', true) = name then
        return;
    end if;
    if not is_retry then
        -- A delivery gives way. During a backlog, a retry would otherwise always wait for one, and never get a fresh snapshot.
        if exists (select from postrider.inbox_deferred d
            where d.consumer = consumer and d.queue = (select postrider.inbox_owning_queue(consumer, queue))
            and d.due_at between now() and now() + interval '11 seconds'
            and d.running is not null and d.taken_at > now() - interval '10 seconds')
        then
            raise exception 'could not serialize access, because a retry of a deferred message goes first'
                using errcode = 'serialization_failure';
        end if;
        -- The deliveries of replicas get different rows, so that they stay parallel.
        for step in 1..slots loop
            own := (pg_backend_pid() + step) % slots;
            exit when pg_try_advisory_xact_lock(1886352259, hashtext(name || '/' || own));
        end loop;
    end if;
    insert into postrider.inbox_serial
        select consumer, queue, generate_series(coalesce(own, 0), coalesce(own, slots - 1))
        on conflict on constraint inbox_serial_pkey do update set slot = excluded.slot;
    perform set_config('postrider.fresh_for', name, true);
end
$$;
comment on function postrider.inbox_require_fresh_snapshot is
    'Internal: raises a serialization failure unless the transaction sees the calls that it has to follow.';
revoke execute on function postrider.inbox_require_fresh_snapshot from public;

-- This function differs from inbox_claim_in_order in two ways:
--
--   * The inbox records the queue. A delivery that was handled from another queue gets the verdict defer instead of
--     duplicate; see inbox_store_copy.
--   * A caller that has one worker passes `serial`. Its retries then exclude the deliveries and the retries of all such
--     callers, because a standby runs retries too. Deliveries do not exclude each other, so replicas stay parallel.
--     A delivery without an aggregate gets the verdict defer while its queue has a line; see inbox_line_key.
create or replace function postrider.inbox_claim_from(
    queue          text,
    serial         boolean,
    consumer       text,
    message_id     text,
    source         text default '',
    content        bytea default null,
    aggregate      text default null,
    seq            bigint default null,
    start_at_one   boolean default false,
    content_sha256 bytea default null,
    taken          bigint default null
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    verdict       text;
    aggregate_key uuid;
    ignored       text;  -- An assignment is cheaper than PERFORM.
begin
    if serial and taken is null then
        ignored := pg_advisory_xact_lock_shared(1886352260, hashtext(consumer || '/' || queue));
    elsif serial then
        -- The first lock shows inbox_take that the attempt is running while it waits for the second.
        perform pg_advisory_xact_lock_shared(1886352247, (taken % 2147483648)::integer);
        perform pg_advisory_xact_lock(1886352260, hashtext(consumer || '/' || queue));
    end if;
    if serial and current_setting('transaction_isolation') = 'repeatable read' then
        perform postrider.inbox_require_fresh_snapshot(consumer, queue, is_retry => taken is not null);
    end if;
    if serial and taken is null and aggregate is null then
        if postrider.inbox_last_rank(postrider.inbox_line_key(consumer, postrider.inbox_owning_queue(consumer, queue)))
            is not null
        then
            return 'defer';
        end if;
    end if;
    -- The usual delivery is new and next in its aggregate. It is claimed here, because every call of another function has
    -- a cost. This part writes nothing in any other case, and leaves that to inbox_claim_in_order.
    if taken is null and content is null and octet_length(content_sha256) = 32
        and current_setting('default_transaction_read_only') = 'off'
        and current_setting('postrider.any_isolation', true) = 'on'
        and octet_length(consumer) between 1 and 255 and octet_length(message_id) between 1 and 255
        and octet_length(source) <= 255 and (seq is null or seq >= 1)
    then
        aggregate_key := encode(substr(sha256(convert_to(
            array[consumer, source, aggregate, case when aggregate is null then message_id end]::text,
            case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end)), 1, 16), 'hex');
        perform from postrider.inbox_deferred d where d.key = aggregate_key order by d.rank desc, d.number desc limit 1;
        if found then
            return 'defer';
        elsif seq is not null then
            perform from postrider.inbox_sequence s
                where s.consumer = consumer and s.source = source and s.aggregate = aggregate and s.last_seq = seq - 1
                for update;
        end if;
        if seq is null or found then
            insert into postrider.inbox (consumer, source, message_id, content_sha256, status, completed_at, queue)
                values (consumer, source, message_id, content_sha256, 'completed', clock_timestamp(), nullif(queue, ''))
                on conflict do nothing;
        end if;
        if found then
            if seq is not null then
                update postrider.inbox_sequence s set last_seq = seq, updated_at = clock_timestamp()
                    where s.consumer = consumer and s.source = source and s.aggregate = aggregate;
            end if;
            return 'process';
        end if;
    end if;
    ignored := set_config('postrider.queue', queue, true);
    verdict := postrider.inbox_claim_in_order(
        consumer, message_id, source, content, aggregate, seq, start_at_one, content_sha256, taken);
    ignored := set_config('postrider.queue', '', true);
    -- For a retry, inbox_settle makes this comparison.
    if verdict = 'duplicate' and taken is null then
        if postrider.inbox_queues_differ(consumer, source, queue, postrider.inbox_handled_from(consumer, source, message_id)) then
            return 'defer';
        end if;
    end if;
    return verdict;
end
$$;
comment on function postrider.inbox_claim_from is
    'Claims a message like inbox_claim_in_order, records its queue, and can keep retries apart from other attempts.';
revoke execute on function postrider.inbox_claim_from from public;
grant execute on function postrider.inbox_claim_from to postrider_consumer;

-- A library begins each handler's transaction with this call. A pooler can rule out prepared statements, but PostgreSQL keeps
-- the plans of a function, so the function does as much as it can:
--
--   * It sets the transaction's timeouts, by which the server releases the locks of a client that has frozen or vanished.
--   * It declares the cursor postrider_guard. A commit runs the query of a held cursor, and this one fails. The library
--     closes the cursor just before its own commit.
--   * It claims the message with inbox_claim_from, at any isolation level.
--
-- The result is the verdict, an at sign and a ticket. The ticket names the transaction and the run of the server, so that
-- the library can ask whether the transaction was committed. Its form is in crates/inbox/tests/commits.json.
create or replace function postrider.inbox_claim_guarded(
    queue        text,
    serial       boolean,
    consumer     text,
    source       text,
    start_at_one boolean,
    message_id   text,
    hash         text,     -- the SHA-256 of the content, in hexadecimal
    aggregate    text,
    seq          bigint,
    taken        bigint,
    take_turn    boolean,  -- whether to wait for the consumer's other transactions that have passed true
    wait_ms      integer,  -- how long the claim may wait for a lock
    statement_ms integer,
    idle_ms      integer
)
returns text language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    verdict text;
    ignored text;
begin
    -- A new statement_timeout applies from the next statement, so lock_timeout has to limit the claim.
    ignored := set_config('lock_timeout', wait_ms::text, true)
        || set_config('statement_timeout', statement_ms::text, true)
        || set_config('idle_in_transaction_session_timeout', idle_ms::text, true)
        || set_config('postrider.any_isolation', 'on', true);
    -- Other systems refuse or log these settings.
    if strpos(version(), 'linux') > 0 then
        ignored := set_config('tcp_user_timeout', idle_ms::text, true)
            || set_config('client_connection_check_interval', '1000', true);
    end if;
    execute 'declare postrider_guard cursor with hold for select current_setting(''postrider: a handler must not commit'')';
    if take_turn then
        perform pg_advisory_xact_lock(1886352245, hashtext(encode(convert_to(consumer, 'UTF8'), 'hex')));
    end if;
    verdict := postrider.inbox_claim_from(
        queue, serial, consumer, message_id, source, null, aggregate, seq, start_at_one, decode(hash, 'hex'), taken);
    ignored := set_config('lock_timeout', '0', true);
    return concat(verdict, '@', pg_current_xact_id(), ' ', extract(epoch from pg_postmaster_start_time()), '/',
        case when current_setting('server_version_num')::integer >= 150000
            then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end);
end
$$;
comment on function postrider.inbox_claim_guarded is
    'Internal: prepares a library''s transaction for a handler, and claims a message in it.';
revoke execute on function postrider.inbox_claim_guarded from public;
grant execute on function postrider.inbox_claim_guarded to postrider_consumer;

-- The function claims all messages if each is new and next in its aggregate. Otherwise, or if a wait for a lock times out,
-- it writes nothing and returns false. The caller has checked the arguments.
create or replace function postrider.inbox_claim_all(
    queue        text,
    consumer     text,
    source       text,
    start_at_one boolean,
    ids          text[],
    hashes       bytea[],
    aggregates   text[],
    seqs         bigint[]
)
returns boolean language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_sort = off set jit = off set plan_cache_mode = force_generic_plan as $$
#variable_conflict use_variable
declare
    encoding constant name := case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end;
    is_next  boolean;
begin
    -- This repeats inbox_key and inbox_last_rank, because every message would pay for the two calls.
    perform from unnest(ids, aggregates) m (id, aggregate), lateral (
        select from postrider.inbox_deferred d
        where d.key = encode(substr(sha256(convert_to(
            array[consumer, source, m.aggregate, case when m.aggregate is null then m.id end]::text, encoding)), 1, 16), 'hex')::uuid
        order by d.rank desc, d.number desc limit 1) stored
        limit 1;
    if found then
        return false;
    end if;
    if array_remove(seqs, null) <> '{}' then
        with runs as (
            select m.aggregate, min(m.seq) as first_seq, max(m.seq) as last_seq,
                max(m.seq) - min(m.seq) = count(*) - 1
                    and array_agg(m.seq order by m.place) = array_agg(distinct m.seq order by m.seq) as is_consecutive
            from unnest(aggregates, seqs) with ordinality m (aggregate, seq, place)
            where m.seq is not null group by m.aggregate
        ), advanced as (
            insert into postrider.inbox_sequence as s (consumer, source, aggregate, last_seq)
                select consumer, source, r.aggregate, r.last_seq from runs r
                where r.is_consecutive and (not start_at_one or r.first_seq = 1 or (select true from postrider.inbox_sequence o
                    where o.consumer = consumer and o.source = source and o.aggregate = r.aggregate))
                on conflict on constraint inbox_sequence_pkey do update
                set last_seq = excluded.last_seq, updated_at = excluded.updated_at
                where s.last_seq = seqs[array_position(aggregates, excluded.aggregate)] - 1
                returning true)
        select (select count(*) from advanced) = (select count(*) from runs) into is_next;
        if not is_next then
            raise no_data_found;
        end if;
    end if;
    insert into postrider.inbox (consumer, source, message_id, content_sha256, status, completed_at, queue)
        select consumer, source, m.id, m.hash, 'completed', clock_timestamp(), nullif(queue, '')
        from unnest(ids, hashes) m (id, hash);
    return true;
exception
    when no_data_found or unique_violation or lock_not_available then
        return false;
end
$$;
comment on function postrider.inbox_claim_all is 'Internal: claims all messages of a batch at once, or none of them.';
revoke execute on function postrider.inbox_claim_all from public;

-- Call this function after inbox_claim_guarded has claimed the first message of a batch, with the same first five arguments.
-- That call has checked them, and holds the locks for `serial`. `messages` is a JSON array of the other messages, each with
-- the keys id, hash, aggregate and seq.
--
-- The result has the verdicts process, duplicate or stale, in order and separated by spaces. It ends before the first message
-- that has another verdict, is invalid, or is locked by another transaction. That message and the later ones are not claimed.
-- A batch hardly waits for a lock, so the claims of concurrent batches need no common order to avoid a deadlock.
--
-- The claims precede all handlers, so the caller must roll back unless it handles every message with the verdict process.
-- After each handler, it runs MOVE postrider_batch. That statement fails if the handler has ended or aborted the transaction,
-- or has undone the work of an earlier handler by rolling back to its savepoint. Such a rollback also resets postrider.checks.
create or replace function postrider.inbox_claim_batch(
    queue        text,
    serial       boolean,
    consumer     text,
    source       text,
    start_at_one boolean,
    messages     text
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp set lock_timeout = '50ms'
set plan_cache_mode = force_generic_plan as $$
#variable_conflict use_variable
declare
    checks     refcursor := 'postrider_batch';
    ids        text[];
    hashes     bytea[];
    aggregates text[];
    seqs       bigint[];
    size       integer;
    is_usual   boolean;
    verdict    text;
    verdicts   text[];
begin
    select array_agg(m.id), array_agg(decode(m.hash, 'hex')), array_agg(m.aggregate), array_agg(m.seq), count(*),
            bool_and((octet_length(m.id) between 1 and 255 and octet_length(m.hash) = 64
                and (m.seq is null or m.seq >= 1 and octet_length(m.aggregate) between 1 and 1000)) is true)
        into ids, hashes, aggregates, seqs, size, is_usual
        from json_to_recordset(messages::json) m (id text, hash text, aggregate text, seq bigint);
    perform set_config('postrider.checks', '0', true);
    open checks no scroll for
        select case current_setting('postrider.checks') when done::text then set_config('postrider.checks', (done + 1)::text, true)
            else current_setting('postrider: a handler has rolled back to the savepoint of another') end
        from generate_series(0, size) done;

    if is_usual and serial and array_position(aggregates, null) is not null then
        is_usual := postrider.inbox_last_rank(postrider.inbox_line_key(consumer, postrider.inbox_owning_queue(consumer, queue)))
            is null;
    end if;
    if is_usual then
        if postrider.inbox_claim_all(queue, consumer, source, start_at_one, ids, hashes, aggregates, seqs) then
            return rtrim(repeat('process ', size));
        end if;
    end if;
    loop
        verdicts := '{}';
        begin
            for place in 1..size loop
                verdict := postrider.inbox_claim_from(
                    queue, serial, consumer, ids[place], source, null, aggregates[place], seqs[place], start_at_one, hashes[place]);
                exit when verdict not in ('process', 'duplicate', 'stale');
                verdicts := verdicts || verdict;
            end loop;
            return array_to_string(verdicts, ' ');
        exception
            when lock_not_available or sqlstate 'PR004' or sqlstate 'PR005' then
                -- The error has also undone the claims of the earlier messages, so the next round repeats those.
                size := cardinality(verdicts);
        end;
    end loop;
end
$$;
comment on function postrider.inbox_claim_batch is
    'Internal: claims the further messages of a library''s batch, up to the first one that needs a transaction of its own.';
revoke execute on function postrider.inbox_claim_batch from public;
grant execute on function postrider.inbox_claim_batch to postrider_consumer;

-- Unlike inbox_start_attempt, this function always allows three crashes, and has one more verdict:
--   defer  the aggregate has deferred messages: call inbox_defer
create or replace function postrider.inbox_start_in_order(
    consumer   text,
    message_id text,
    aggregate  text,
    alone      boolean default true,
    source     text default '',
    out verdict         text,
    out attempts        integer,
    out first_failed_at timestamptz,
    out last_error      text
)
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
    if postrider.inbox_last_rank(postrider.inbox_key(consumer, source, aggregate, message_id)) is not null then
        verdict := 'defer';
        return;
    end if;
    select a.* into verdict, attempts, first_failed_at, last_error
        from postrider.inbox_start_attempt(consumer, message_id, 3, alone, source) a;
end
$$;
comment on function postrider.inbox_start_in_order is
    'Notes that a handler is about to run for a redelivered message, so that a crash is counted.';
revoke execute on function postrider.inbox_start_in_order from public;
grant execute on function postrider.inbox_start_in_order to postrider_consumer;

-- Commit, and then acknowledge the message unless the result is `full` or `hold`. The reason says what happened:
--   null      the verdict was defer
--   failed    the handler failed, and is tried again for retry_for
--   early     the verdict was early; this is treated as a failure
--   poison    the handler can never succeed; without the verdict process, pass no seq, which would become the baseline
--   crashed   the verdict of inbox_start_in_order was exhausted
--   mismatch  the verdict was mismatch
--
-- The reason `redelivered` stores a message without an attempt, before the broker's delivery limit can drop it. The first
-- attempt is two seconds later, so that the caller can store its other messages before a handler crashes the process. If the
-- message has no aggregate, it joins the line of its queue. So does one with the reason null, while there is a line.
--
-- The results are:
--   retrying, blocked, stopped  the message is stored in this state, by this call or by an earlier one
--   duplicate, stale            as for a claim; nothing was stored
--   full                        the consumer has reached its limit; nothing was stored, so call again later
--   hold                        the aggregate is catching up; nothing was stored, so claim the message again shortly
--
-- The result is `hold` only if the reason is null, and the transaction has set postrider.may_hold to on.
--
-- If the transaction that was rolled back had claimed earlier messages of the aggregate, handle or store those first.
-- A message without a usable id is stored as stopped, with the reason `invalid`. Like a mismatch, it blocks no other.
create or replace function postrider.inbox_defer(
    consumer   text,
    message_id text,
    body       bytea,
    properties bytea,
    retry_for  interval,
    reason     text default null,
    error      text default null,
    queue      text default '',
    source     text default '',
    aggregate  text default null,
    seq        bigint default null
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    message   postrider.inbox_deferred;
    other     record;
    known     text;
    last_rank bigint;
    displaced bigint;
    line      uuid;
    copy_of   text;
    may_hold  boolean := reason is null and current_setting('postrider.may_hold', true) = 'on';
begin
    perform postrider.inbox_require_read_committed();
    perform postrider.inbox_check(consumer, '-', source);
    perform postrider.inbox_check_failure(reason, retry_for);
    if body is null or properties is null or queue is null or octet_length(queue) > 255 then
        raise exception 'body, properties and queue (up to 255 bytes) must not be null' using errcode = 'PR004';
    end if;
    queue := postrider.inbox_owning_queue(consumer, queue, storing => true);
    message.consumer := consumer;
    message.queue := queue;
    message.source := source;
    message.message_id := case when octet_length(message_id) between 1 and 255 then message_id end;
    message.aggregate := aggregate;
    message.seq := case when seq >= 1 and octet_length(aggregate) between 1 and 1000 then seq end;
    message.content_sha256 := sha256(body);
    message.bytes := octet_length(body)::bigint + octet_length(properties);
    message.attempts := 0;
    message.failed_seconds := 0;

    if message.message_id is null then
        known := 'invalid';
    else
        if reason in ('failed', 'poison') then
            perform postrider.inbox_set_baseline(consumer, message_id, aggregate, message.seq, source);
        end if;
        message.key := postrider.inbox_key(consumer, source, aggregate, message_id);
        perform pg_advisory_xact_lock(1886352246, hashtext(message.key::text));
        if aggregate is null and (reason is null or reason = 'redelivered') then
            line := postrider.inbox_line_key(consumer, queue);
            perform pg_advisory_xact_lock(1886352246, hashtext(line::text));
            if reason = 'redelivered' or postrider.inbox_last_rank(line) is not null then
                message.key := line;
            end if;
        end if;
        -- The stored message counts its own attempts from here on.
        delete from postrider.inbox i where i.ctid = (select o.ctid from postrider.inbox o
            where o.consumer = consumer and o.source = source and o.message_id = message_id
            and (o.status in ('received', 'failed')) is true for update skip locked);
        for other in select d.state, d.key, d.content_sha256, d.queue from postrider.inbox_deferred d
            where d.message_id = message_id and d.consumer = consumer and d.source = source
        loop
            if other.content_sha256 = message.content_sha256 then
                if other.key is null or not postrider.inbox_queues_differ(consumer, source, queue, other.queue) then
                    return other.state;
                end if;
                copy_of := other.queue;
            elsif other.key is not null then
                known := 'mismatch';
            end if;
        end loop;
        if postrider.inbox_skip_discarded(message) and reason = 'early' then
            reason := null;
        end if;
        known := coalesce(postrider.inbox_known(message), known);
        if known = 'other_queue' or copy_of is not null and known is distinct from 'duplicate' then
            if postrider.inbox_is_full(consumer, message.bytes) then
                return 'full';
            end if;
            message.properties := properties;
            message.body := body;
            return postrider.inbox_store_copy(message, copy_of);
        elsif known in ('duplicate', 'stale') then
            return known;
        end if;
    end if;

    if known is not null then
        message.key := null;
        message.rank := 0;
        message.state := 'stopped';
        message.reason := known;
        message.stopped_at := clock_timestamp();
        message.last_error := case known
            when 'mismatch' then 'another message has this id and a different body'
            else coalesce(left(error, 10000), 'the message id is missing or longer than 255 bytes') end;
    else
        -- A message without a sequence number stays behind all that arrived before it.
        last_rank := postrider.inbox_last_rank(message.key);
        message.rank := coalesce(message.seq, last_rank, 0);
        if message.rank < last_rank then
            select case when d.rank > message.rank then d.number end into displaced
                from postrider.inbox_deferred d where d.key = message.key order by d.rank, d.number limit 1;
        end if;
        -- The aggregate can have become empty since the claim. Storing the message would defer the next ones again.
        if may_hold and displaced is null then
            if last_rank is null or not postrider.inbox_admit(message.key) then
                return 'hold';
            end if;
        end if;
        if last_rank is not null and displaced is null then
            message.state := 'blocked';
        elsif reason is null or reason in ('mismatch', 'redelivered') then
            message.state := 'retrying';
            message.due_at := clock_timestamp() + case reason when 'redelivered' then interval '2 seconds' else '0' end;
        else
            message := postrider.inbox_after_failure(message, reason, error, retry_for);
        end if;
    end if;

    -- A missing predecessor is stored even beyond the limit, because the messages that fill it may be waiting for it.
    if displaced is null and postrider.inbox_is_full(consumer, message.bytes) then
        return 'full';
    end if;
    update postrider.inbox_deferred d
        set state = 'blocked', due_at = null, running = null, attempts = 0, crashes = 0, failing_since = null,
            stopped_at = null, reason = null, last_error = null, credit = null, failed_seconds = 0, priority = 2
        where d.number = displaced;
    insert into postrider.inbox_deferred (
        consumer, queue, source, message_id, aggregate, seq, key, rank, state, reason, last_error, attempts,
        failing_since, stopped_at, due_at, bytes, content_sha256, properties, body, priority)
    values (
        consumer, queue, source, message.message_id, aggregate, message.seq, message.key, message.rank, message.state,
        message.reason, message.last_error, message.attempts, message.failing_since, message.stopped_at,
        message.due_at, message.bytes, message.content_sha256, properties, body, postrider.inbox_priority(message));
    return message.state;
end
$$;
comment on function postrider.inbox_defer is
    'Stores a delivered message that was not handled, so that it can be acknowledged and retried later.';
revoke execute on function postrider.inbox_defer from public;
grant execute on function postrider.inbox_defer to postrider_consumer;

-- The result is a verdict of inbox_take, or null if the head is stopped. The caller has locked the aggregate.
create or replace function postrider.inbox_start_retry(head postrider.inbox_deferred, alone boolean, moment timestamptz)
returns text language plpgsql set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
declare
    known text := postrider.inbox_known(head);
begin
    if known in ('duplicate', 'mismatch', 'other_queue') or known = 'stale' and head.state = 'stopped' then
        perform postrider.inbox_remove(head, known);
        return 'again';
    elsif head.state = 'stopped' then
        -- Another process may have been handling a copy when this one was stopped. The intervals double.
        update postrider.inbox_deferred d set due_at = moment + greatest(moment - head.stopped_at, interval '1 second')
            where d.number = head.number;
        return null;
    elsif not pg_try_advisory_xact_lock(1886352247, (head.number % 2147483648)::integer) then
        update postrider.inbox_deferred d set due_at = moment + interval '10 seconds' where d.number = head.number;
        return 'slow';
    elsif head.priority = 0 and not alone then
        return 'alone';
    end if;

    head.crashes := head.crashes + (head.running is not distinct from 'alone')::integer;
    if head.crashes >= 3 then
        update postrider.inbox_deferred d
            set state = 'stopped', reason = 'crashed', running = null, crashes = head.crashes,
                last_error = 'the process crashed, froze or was killed while the handler was running',
                stopped_at = moment, due_at = moment + interval '1 second', priority = 2, credit = null
            where d.number = head.number;
        perform postrider.inbox_leave_line(head);
        return null;
    end if;
    update postrider.inbox_deferred d
        set running = case when alone then 'alone' else 'beside others' end, crashes = head.crashes,
            takes = head.takes + 1, taken_at = moment, due_at = moment + interval '10 seconds',
            priority = case when alone or head.running is not null then 0 else head.priority end
        where d.number = head.number;
    -- inbox_settle replaces this pause when it knows how long the attempt took.
    if head.priority > 1 then
        perform postrider.inbox_postpone_turn(head, interval '1 minute');
    end if;
    return 'retry';
end
$$;
comment on function postrider.inbox_start_retry is
    'Internal: starts an attempt at a deferred message that is due, or does the housekeeping that it needs instead.';
revoke execute on function postrider.inbox_start_retry from public;

-- Within a priority, the call takes the head that has been due for longest. It waits for no lock. Commit before the claim,
-- so that the attempt counts even if it ends the process. The verdicts are:
--   retry  claim and handle the returned message, and then pass its number and attempt to inbox_settle
--   idle   nothing is due: call again in about a second
--   again  the call has only done housekeeping, or the next head was locked: call again at once
--   alone  earlier attempts did not finish: call again with `alone` when no other handler is running
--   slow   another attempt has been running for long: call again at once
--
-- As in inbox_start_attempt, a crash is blamed on a message only if it ran alone. Three such crashes in a row stop it.
-- A message has to run alone only after two unfinished attempts in a row, so that one kill holds up nothing.
-- A head is offered again ten seconds after it was taken, unless its claim is still open.
--
-- Pass the returned bookmark to the next call. It lets that call skip the index entries of finished attempts, which
-- remain until the table is vacuumed. The bookmark stays two seconds behind, so that it does not pass a row that is
-- not committed yet. Once a minute it is ignored, for transactions that take longer.
create or replace function postrider.inbox_take(
    consumer text,
    queue    text default '',
    alone    boolean default true,
    inout bookmark text default null,
    out verdict    text,
    out number     bigint,
    out attempt    bigint,
    out source     text,
    out message_id text,
    out aggregate  text,
    out seq        bigint,
    out properties bytea,
    out body       bytea
)
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    moment     timestamptz := clock_timestamp();
    -- The bookmark lists where to look for any due head, when it was last ignored, and where each priority starts.
    -- After the verdict alone, it ends with an exclamation mark.
    marks      timestamptz[] := array(
        select to_timestamp(mark::float8) from string_to_table(rtrim(bookmark, '!'), ' ') mark);
    starts     timestamptz[] := '{}';
    first_due  timestamptz;
    priorities integer[] := '{}';
    preferred  integer;
    serial_key integer := hashtext(consumer || '/' || queue);
    resume_at  timestamptz;
    candidate  record;
    head       postrider.inbox_deferred;
    contended  boolean := false;
    examined   integer := 0;
begin
    perform postrider.inbox_require_read_committed();
    perform postrider.inbox_check(consumer, '-', '');
    if queue is null or alone is null then
        raise exception 'queue and alone must not be null' using errcode = 'PR004';
    end if;
    queue := postrider.inbox_owning_queue(consumer, queue);
    if (moment - marks[2] between interval '0' and interval '1 minute') is not true then
        if postrider.inbox_move_adopted(consumer, queue) is not null then
            verdict := 'again';
            bookmark := '0 0';
            return;
        end if;
        marks := array['-infinity', moment];
    end if;
    -- The attempt must count even if it crashes the server. After a failover, the message is only taken again.
    if pg_current_xact_id_if_assigned() is null then
        perform set_config('synchronous_commit', 'local', true);
    end if;

    select d.due_at into first_due from postrider.inbox_deferred d
        where d.consumer = consumer and d.queue = queue and d.due_at between marks[1] and moment
        order by d.due_at limit 1;
    if found then
        select due.* into starts, priorities
            from postrider.inbox_due_priorities(consumer, queue, first_due, moment, marks[3:]) due;
        -- With one worker, messages that have failed wait for the pause from inbox_settle, and for a retry that is running.
        select t.not_before into resume_at from postrider.inbox_turn t
            where t.consumer = consumer and t.queue = queue and t.priority = -1;
        if found and (resume_at > moment or not pg_try_advisory_xact_lock_shared(1886352260, serial_key)) then
            priorities := array(select priority from unnest(priorities) priority where priority <= 2);
        end if;
    end if;

    verdict := 'idle';
    -- The caller has paused its other handlers for a message that another process may have taken by now.
    if alone and bookmark like '%!' then
        verdict := 'again';
        priorities := case priorities[1] when 0 then array[0] else '{}' end;
    end if;
    <<search>>
    foreach preferred in array priorities loop
        for candidate in select d.number, d.key, d.due_at from postrider.inbox_deferred d
            where array[d.consumer, d.queue] = array[consumer, queue] and d.priority = preferred
            and d.due_at between starts[preferred + 1] and moment order by d.due_at
        loop
            if not pg_try_advisory_xact_lock(1886352246, hashtext(candidate.key::text)) then
                contended := contended or candidate.due_at > moment - interval '3 seconds';
                continue;
            end if;
            select * into head from postrider.inbox_deferred d where d.number = candidate.number;
            if head.due_at <= moment then
                verdict := coalesce(postrider.inbox_start_retry(head, alone, moment), verdict);
                exit search when verdict in ('retry', 'slow', 'alone');
            end if;
            -- Each lock is held until the commit, so their number is limited.
            examined := examined + 1;
            if examined >= 20 then
                verdict := 'again';
                exit search;
            end if;
        end loop;
        -- The deliveries of a busy aggregate lock it for much of the time. Its head must not lose a second, or its place
        -- to a less urgent one, whenever that happens. A lock that lasts is passed over.
        if contended then
            perform pg_sleep(0.005);
            verdict := 'again';
        end if;
        exit when verdict = 'again';
    end loop;
    if verdict = 'retry' then
        select head.number, head.takes + 1, head.source, head.message_id, head.aggregate, head.seq,
                head.properties, head.body
            into number, attempt, source, message_id, aggregate, seq, properties, body;
    end if;
    -- The microsecond makes up for the rounding of to_timestamp.
    bookmark := array_to_string(array(
        select extract(epoch from least(mark, moment - interval '2 seconds') - interval '1 microsecond')
        from unnest(array[first_due, marks[2]] || starts) mark), ' ') || case verdict when 'alone' then '!' else '' end;
end
$$;
comment on function postrider.inbox_take is
    'Starts an attempt at a deferred message that is due, and returns that message.';
revoke execute on function postrider.inbox_take from public;
grant execute on function postrider.inbox_take to postrider_consumer;

-- The reason is failed, early or poison, as for inbox_defer. It is null after any other verdict, and if the attempt is
-- given up without a failure.
--
-- The inbox decides whether the message was handled, so a commit whose answer was lost is recognised, and the same
-- call can be repeated. The result is the message's new state, or `handled` if it is no longer stored.
--
-- A caller that claims with `serial` sets postrider.serial to on, because deliveries have waited for its attempt. After a
-- failure, they get as much time as the attempt took before inbox_take returns another message that has failed.
create or replace function postrider.inbox_settle(
    number    bigint,
    attempt   bigint,
    retry_for interval,
    reason    text default null,
    error     text default null
)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp set lock_timeout = '5s'
set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
#variable_conflict use_variable
declare
    message    postrider.inbox_deferred;
    known      text;
    skipped    boolean;
    duration   interval;
    calm_until timestamptz;
begin
    perform postrider.inbox_require_writable();
    perform postrider.inbox_require_read_committed();
    perform postrider.inbox_check_failure(reason, retry_for);
    -- If the server crashes before this commit is on disk, inbox_take finds the message again.
    if pg_current_xact_id_if_assigned() is null then
        perform set_config('synchronous_commit', 'off', true);
    end if;
    perform pg_advisory_xact_lock(1886352246, hashtext(d.key::text))
        from postrider.inbox_deferred d where d.number = number;
    select * into message from postrider.inbox_deferred d where d.number = number;
    if not found then
        return 'handled';
    elsif message.key is null then
        return message.state;
    end if;
    -- The upper limit keeps one attempt that hung from delaying others for hours.
    duration := least(greatest(clock_timestamp() - message.taken_at, interval '0'), interval '30 seconds');
    if message.running is not null and message.credit is null then
        message.priority := coalesce(nullif(message.priority, 0), postrider.inbox_priority(message));
        perform postrider.inbox_postpone_turn(message, 20 * duration);
    end if;
    known := postrider.inbox_known(message);
    if known is not null then
        perform postrider.inbox_remove(message, known);
        return case when known in ('mismatch', 'other_queue') then 'stopped' else 'handled' end;
    end if;
    if message.running is null or message.takes is distinct from attempt then
        -- The message has been displaced or taken again. The attempt was slow, but it did not crash.
        update postrider.inbox_deferred d set crashes = 0 where d.number = number and d.crashes > 0;
        return message.state;
    end if;
    -- An early message may only have been waiting for sequence numbers that were discarded.
    skipped := postrider.inbox_skip_discarded(message);
    if (skipped and reason = 'early') or reason is null or reason = 'mismatch' then
        message.due_at := clock_timestamp();
    else
        message.failed_seconds := message.failed_seconds + extract(epoch from duration);
        message := postrider.inbox_after_failure(message, reason, error, retry_for);
    end if;
    update postrider.inbox_deferred d
        set state = message.state, reason = message.reason, last_error = message.last_error,
            attempts = message.attempts, crashes = 0, running = null, failing_since = message.failing_since,
            stopped_at = message.stopped_at, due_at = message.due_at, credit = message.credit,
            failed_seconds = message.failed_seconds, priority = postrider.inbox_priority(message)
        where d.number = number;
    -- The pauses before the fifth attempt add up to about as long as a loop tries a message in place.
    if message.state = 'stopped' or message.attempts >= 5 then
        perform postrider.inbox_leave_line(message);
    end if;
    -- Callers poll once a second, so failures that are short share one pause. An outage can make an attempt last for hours.
    -- Attempts that have waited for each other's lock overlap, so their durations must not add up.
    if reason is not null and current_setting('postrider.serial', true) = 'on' then
        insert into postrider.inbox_turn values (message.consumer, message.queue, -1, '-infinity') on conflict do nothing;
        update postrider.inbox_turn t
            set not_before = greatest(t.not_before, least(
                clock_timestamp() + least(clock_timestamp() - message.taken_at, interval '3 minutes'),
                greatest(t.not_before, message.taken_at - interval '1 second') + 2 * (clock_timestamp() - message.taken_at)))
            where t.consumer = message.consumer and t.queue = message.queue and t.priority = -1;
    end if;
    -- All other handlers have waited for this attempt. They get time to catch up before the next message runs alone.
    if message.running = 'alone' and reason is not null then
        calm_until := clock_timestamp() + 5 * duration;
        update postrider.inbox_deferred d set due_at = calm_until where d.number = any (array(
            select o.number from postrider.inbox_deferred o
            where array[o.consumer, o.queue] = array[message.consumer, message.queue] and o.priority = 0
            and o.due_at between message.taken_at - interval '10 minutes' and calm_until for update skip locked));
    end if;
    return message.state;
end
$$;
comment on function postrider.inbox_settle is
    'Ends an attempt from inbox_take, after its transaction has committed or rolled back.';
revoke execute on function postrider.inbox_settle from public;
grant execute on function postrider.inbox_settle to postrider_consumer;

-- The results are:
--   retrying  the message is due, or an attempt is running
--   blocked   it waits behind the head of its aggregate, and is unchanged
--   stopped   it is a mismatch or has no id, so it can only be discarded
--   missing   it is no longer stored
create or replace function postrider.inbox_retry(number bigint)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off set jit = off as $$
#variable_conflict use_variable
declare
    message postrider.inbox_deferred;
begin
    perform postrider.inbox_require_read_committed();
    perform pg_advisory_xact_lock(1886352246, hashtext(d.key::text))
        from postrider.inbox_deferred d where d.number = number;
    select * into message from postrider.inbox_deferred d where d.number = number;
    if not found then
        return 'missing';
    end if;
    -- A blocked message can be the first of its aggregate if somebody has deleted the head with DELETE.
    if message.key is null or message.state = 'blocked' and number <> (
        select d.number from postrider.inbox_deferred d where d.key = message.key order by d.rank, d.number limit 1)
    then
        return message.state;
    end if;
    update postrider.inbox_deferred d
        set state = 'retrying', attempts = 0, crashes = 0, failing_since = null, stopped_at = null, failed_seconds = 0,
            priority = case when d.running is null then least(d.priority, 2) else d.priority end,
            due_at = case when d.running is null then clock_timestamp() else d.due_at end
        where d.number = number;
    return 'retrying';
end
$$;
comment on function postrider.inbox_retry is
    'For operators: makes the first deferred message of an aggregate due now, and restarts its attempts and its retry_for.';
revoke execute on function postrider.inbox_retry from public;

-- The inbox records the message as completed with the outcome `discarded`, so that a later copy is a duplicate, and its
-- sequence number is skipped. Call this in a transaction of its own. To discard several messages of an aggregate, start
-- with the last, because a new head is due at once.
--
-- The call waits for a handler that is running. The results are:
--   discarded  the message will never be handled
--   handled    a handler has committed it first
--   missing    it is no longer stored
create or replace function postrider.inbox_discard(number bigint)
returns text language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
#variable_conflict use_column
declare
    message postrider.inbox_deferred;
    result  text := 'discarded';
begin
    perform postrider.inbox_require_read_committed();
    select * into message from postrider.inbox_deferred d where d.number = inbox_discard.number;
    if not found then
        return 'missing';
    end if;
    -- These statements can wait for a handler, so they come before the lock on the aggregate.
    if message.seq = 1 then
        insert into postrider.inbox_sequence (consumer, source, aggregate, last_seq)
            values (message.consumer, message.source, message.aggregate, 0) on conflict do nothing;
    end if;
    if message.key is not null then
        insert into postrider.inbox as i (consumer, source, message_id, content_sha256, status, completed_at, outcome, queue)
            values (message.consumer, message.source, message.message_id, message.content_sha256, 'completed',
                    clock_timestamp(), 'discarded', message.queue)
            on conflict (consumer, source, message_id) do update
            set status = 'completed', completed_at = excluded.completed_at, outcome = 'discarded', last_error = null,
                content_sha256 = excluded.content_sha256, queue = excluded.queue
            where i.status in ('received', 'failed');
        if not found and postrider.inbox_known(message) = 'duplicate' then
            select case i.outcome when 'discarded' then 'discarded' else 'handled' end into result
                from postrider.inbox i
                where i.consumer = message.consumer and i.source = message.source and i.message_id = message.message_id;
        end if;
    end if;
    perform pg_advisory_xact_lock(1886352246, hashtext(coalesce(message.key,
        postrider.inbox_key(message.consumer, message.source, message.aggregate, message.message_id))::text));
    select * into message from postrider.inbox_deferred d where d.number = inbox_discard.number;
    if not found then
        return result;
    end if;
    -- A mismatch can carry the number of a message that is still to be handled.
    if result = 'discarded' and message.seq is not null and not exists (
        select from postrider.inbox_deferred d
        where d.key = postrider.inbox_key(message.consumer, message.source, message.aggregate, null)
        and d.rank = message.seq and d.seq = message.seq and d.number <> message.number)
    then
        insert into postrider.inbox_discarded_seq (key, seq)
            values (postrider.inbox_key(message.consumer, message.source, message.aggregate, null), message.seq)
            on conflict do nothing;
    end if;
    perform postrider.inbox_remove(message, result);
    -- A mismatch or an invalid message is outside its aggregate, whose head may have been waiting for its number.
    if message.key is null and message.seq is not null then
        perform postrider.inbox_retry(head.number)
            from postrider.inbox_sequence s, (select d.number, d.seq, d.reason from postrider.inbox_deferred d
                where d.key = postrider.inbox_key(message.consumer, message.source, message.aggregate, null)
                order by d.rank, d.number limit 1) head
            where s.consumer = message.consumer and s.source = message.source and s.aggregate = message.aggregate
            and head.reason = 'early' and head.seq - 1 <= s.last_seq;
    end if;
    return result;
end
$$;
comment on function postrider.inbox_discard is 'For operators: deletes a deferred message without handling it.';
revoke execute on function postrider.inbox_discard from public;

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
