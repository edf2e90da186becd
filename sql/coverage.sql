-- Coverage: the proof that every row of an outbox table was also written to the replication stream.
-- `postrider init` installs these functions after schema.sql. They are internal to Postrider.
--
-- The rule: any period in which coverage cannot be proven is a recorded gap. check_coverage applies it, so start reading
-- there, under the heading "The check". The functions before that heading examine the catalog, and read and write gaps.
--
-- A row reaches the stream through a chain of catalog rows: the publication, the table's membership in it, and the
-- attachment of each partition. This file calls them links. PostgreSQL writes a new version of a catalog row for every
-- change, so a link with an unchanged xmin was in place the whole time, and a change is visible even after it was undone.
--
-- The rule is written in SQL because drop_outbox_partition has to apply it without the relay.
--
-- A link is a JSON array [kind, OID, xmin]:
--   "publication"  the row of pg_publication
--   "member"       a row that puts the outbox table in the publication: pg_publication_rel, pg_publication_namespace,
--                  the table's dependency on its schema, or its attachment to a published ancestor
--   "partition"    the attachment of a partition, or with polling also its copy of the trigger
--   "trigger"      the polling trigger, which takes the place of the publication
--   "name"         the table's row type, which is renamed with the table; this link is never stored
--
-- An observation is an object with one key for the OID of each outbox table and partition. Each value has:
--   table       the outbox table's configured name
--   root        the outbox table's OID
--   links       the links from the publication down to this relation
--   storage     an OID that changes when ALTER TABLE rewrites the relation; 0 with polling
--   exclusions  only with a FOR ALL TABLES publication on PostgreSQL 19 or later: the numbers of rows inserted into and
--               deleted from pg_publication_rel
--   problem     present while new rows do not reach the relay: "unpublished", "ancestor" (published under the name of a
--               parent), "unlogged", "foreign" or "uncaptured" (the polling trigger does not fire)
--
-- postrider.relay.coverage is the record of the last check:
--   cluster     the system identifier; OIDs and transaction IDs mean nothing in another cluster
--   home        the OID of postrider.relay, which reveals a dump and restore within one cluster
--   relations   the observation
--   former      relations that have left the outbox, but whose events the slot may still hold. Each is
--               {oid, table, until, xid}, with the WAL position and the next transaction ID when it was found missing.
--               A partition that may have had undelivered rows also has "attached", the transaction that attached it.
--   tables      the life cycle of each outbox table, by its configured name. This file records when the relay stops reading
--               a table and when it resumes. The binary writes the other members. An entry may have:
--     state          "added" if init lists the table and no relay's configuration has yet, "active" once one has, and
--                    "removed" if the latest init did not list it
--     route          {exchange, routing_key}, for a relay whose configuration does not list the table
--     mapping        the other settings with which its messages are to be built
--     unread_from    the transaction from which the relay passes over its rows
--     existing_from  the transaction from which its rows were unread when init added it; --existing decides about them
--     proven_until   every row before this transaction had reached the relay or a gap when init removed the table
--     is_withdrawn   true if init removed the table while its state was "added"
--     root           the OID of a table that is not read, which identifies it after a rename
--     is_written     true once a table that is not read is known to have had a row
--   mapping     the settings with which the latest session builds messages, as the text of a JSON object. Releases before 0.15
--               store a hash.
--   settings    {values, database}: the latest relay's settings that decide what is sent or deleted, and where it ran
--   init_settings  those values for the last init, until a relay adopts or replaces them
--   without_snapshot  the slot's restart_lsn when a gap was last recorded because decoding lacked its snapshot
--   has_restored_gaps  present if gaps were open when a check first found the record in another cluster or table. store_gaps
--               removes it when all gaps are closed.
--   deletions, repaired, finished  see "Deleted rows" below
--   is_failover_slot  whether the slot had the failover flag when it was last checked; absent before PostgreSQL 17
--
-- postrider.relay.gap_details is an array of gaps, and the columns gap_from and gap_to span all of them. A gap has:
--   cause       "slot_replaced", "publication_changed", "table_replaced", "table_added", "partition_attached",
--               "not_logged" or "trigger_changed"
--   relation    the OID of the table or partition; absent if the gap concerns all of them
--   table       the outbox table's configured name
--   from, to    the half-open range of 64-bit transaction IDs; from is 0 if any row may be affected
--   at          when the gap was stored; like to, it is absent until then
--   copied      true once a backfill has copied the gap's rows
--
-- A gap is opened in one of two ways:
--   - store_gaps writes the gaps of tables and triggers. It is called by check_coverage, whose step find_gaps lists the
--     reasons, by record_lost_captures in polling.sql, and by init when it removes a table that the relay has not read.
--   - The binary widens gap_from and gap_to if the slot may have skipped events of any table, which is read as "slot_replaced".
--     crates/postgres/src/preflight/coverage/slot_gap.rs lists the reasons.
--
-- Constants:
--   3           the first normal transaction ID; lower ones are older than every transaction
--   4294967295  2^32 - 1, both as the mask for transaction IDs and as a command number after all others
--   attnum -1   the system column ctid, whose catalog row is written once, when its table is created
--   100000      the rows that was_empty examines, which keeps the check within the relay's timeout
--   64          how far was_empty looks beyond a transaction's ID for one of its subtransactions

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{check_coverage, schema_version, emit}';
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

-- The result can be too high for a row that was frozen more than 2^32 transactions ago, which errs on the side of keeping
-- the row.
create or replace function postrider.full_xid(id xid) returns bigint
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
    low constant bigint := id::text::bigint;
    next_id constant bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint;
begin
    return case when low < 3 then 0 else next_id - ((next_id - low) & 4294967295) end;
end
$$;
comment on function postrider.full_xid is 'Internal: extends the 32-bit ID of a finished transaction to 64 bits.';

create or replace function postrider.ended_below(moment timestamptz) returns bigint
language sql stable set search_path = pg_catalog, pg_temp as $$
    select coalesce((select case when c.written_by = c.xmin then c.below::text::bigint else postrider.full_xid(c.xmin) end
        from postrider.clock c where c.at <= moment order by c.at desc limit 1), 0)
$$;
comment on function postrider.ended_below is
    'Internal: returns a transaction ID below which all transactions are known to have ended at a past time.';

-- The result is null before PostgreSQL 19, which is the first version that answers for a single table, and if the answer
-- has to wait for a lock on the table.
create or replace function postrider.is_published(publication text, relation oid) returns boolean
language plpgsql stable set search_path = pg_catalog, pg_temp set lock_timeout = '1ms' as $$
begin
    if current_setting('server_version_num')::integer < 190000 then
        return null;
    end if;
    return exists (select from pg_get_publication_tables(array[publication], relation));
exception when lock_not_available then
    return null;
end
$$;
comment on function postrider.is_published is
    'Internal: asks the server whether the publication sends changes under this table''s name.';

-- The result is an observation. A name that no longer exists is resolved through the recorded OID, so that a renamed table
-- is still found. The function reads only catalogs and does not wait for table locks.
create or replace function postrider.observe_coverage(publication text, tables text[], recorded jsonb) returns jsonb
language plpgsql stable
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set jit = off as $$
declare
    schemas jsonb := '{}';
    excluded oid[] := '{}';
    exclusions jsonb;
begin
    if current_setting('server_version_num')::integer >= 190000 then
        select array(select r.prrelid from pg_publication_rel r where r.prpubid = p.oid and r.prexcept),
            jsonb_build_array(pg_stat_get_tuples_inserted('pg_publication_rel'::regclass),
                pg_stat_get_tuples_deleted('pg_publication_rel'::regclass))
        into excluded, exclusions from pg_publication p where p.pubname = publication and p.puballtables;
    end if;
    if current_setting('server_version_num')::integer >= 150000 then
        select jsonb_object_agg(n.pnnspid, jsonb_build_array('member', n.oid, n.xmin)) into schemas
        from pg_publication_namespace n join pg_publication p on p.oid = n.pnpubid where p.pubname = publication;
    end if;
    return (
        with recursive pub as (
            select p.*, jsonb_build_array('publication', p.oid, p.xmin) as link
            from pg_publication p where p.pubname = publication),
        roots as (
            select distinct on (1) coalesce(named.oid, (
                select e.key::oid from jsonb_each(recorded) e
                where e.value ->> 'table' = t.name and e.value ->> 'root' = e.key limit 1)) as root, t.name
            from unnest(tables) t (name) left join lateral (
                -- A join could visit every tenant's table of this name.
                select c.oid from pg_class c
                where c.relnamespace = (select oid from pg_namespace where nspname = (parse_ident(t.name))[1]::name)
                    and c.relname = (parse_ident(t.name))[2]::name and c.relkind in ('r', 'p') limit 1) named on true
            order by 1, named.oid nulls last),
        -- An outbox table can itself be a partition, and be published through an ancestor.
        ancestors (root, relation, depth, links) as (
            select root, root, 0, '[]'::jsonb from roots
            union all
            select a.root, i.inhparent, a.depth + 1,
                a.links || jsonb_build_array(jsonb_build_array('member', i.inhrelid, i.xmin))
            from ancestors a join pg_inherits i on i.inhrelid = a.relation
            where (select relispartition from pg_class where oid = a.relation)),
        memberships as (
            select distinct on (a.root) a.root, a.depth, a.links || m.links as links, m.narrowed
            from ancestors a, pub, lateral (
                select 1, '[]'::jsonb, false where pub.puballtables
                union all
                select 2, jsonb_build_array(jsonb_build_array('member', r.oid, r.xmin)),
                    coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') is not null
                from pg_publication_rel r where r.prpubid = pub.oid and r.prrelid = a.relation
                union all
                -- SET SCHEMA replaces the table's dependency on its schema.
                select 3, jsonb_build_array(schemas -> d.refobjid::text,
                    jsonb_build_array('member', d.objid, d.xmin)), false
                from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = a.relation
                    and d.refclassid = 'pg_namespace'::regclass and schemas ? d.refobjid::text
                order by 1 limit 1) m (preference, links, narrowed)
            where not exists (select from ancestors e where e.root = a.root and e.relation = any (excluded))
            order by a.root, case when pub.pubviaroot then -a.depth else a.depth end),
        tree (root, name, relation, links, problem) as (
            select r.root, r.name, r.root,
                coalesce(jsonb_build_array(pub.link) || m.links, '[]'),
                case when m.root is null or m.narrowed or not pub.pubinsert then 'unpublished'
                    when pub.pubviaroot and m.depth > 0 then 'ancestor'
                    when not pub.pubviaroot and (select relkind = 'p' from pg_class where oid = r.root)
                        then 'unpublished'
                    when (select relpersistence = 'p' from pg_class where oid = r.root)
                        and not postrider.is_published(publication, r.root) then 'unpublished' end
            from roots r left join memberships m using (root) left join pub on true
            where not exists (
                select from ancestors a join roots o on o.root = a.relation where a.root = r.root and a.depth > 0)
            union all
            select t.root, t.name, i.inhrelid,
                t.links || jsonb_build_array(jsonb_build_array('partition', i.inhrelid, i.xmin)), t.problem
            from tree t join pg_inherits i on i.inhparent = t.relation and not i.inhdetachpending
            where (select relispartition from pg_class where oid = i.inhrelid))
        select coalesce(jsonb_object_agg(t.relation, jsonb_strip_nulls(jsonb_build_object(
            'table', t.name, 'root', t.root, 'links', t.links, 'exclusions', exclusions,
            -- A rewrite by ALTER TABLE replaces the TOAST table, while VACUUM FULL and TRUNCATE keep its OID.
            'storage', coalesce(nullif(c.reltoastrelid, 0), c.relfilenode),
            'problem', coalesce(t.problem, case when c.relkind = 'f' then 'foreign'
                when c.relkind = 'r' and c.relpersistence <> 'p' then 'unlogged' end)))), '{}')
        from tree t, lateral (select * from pg_class where oid = t.relation limit 1) c);
end
$$;
comment on function postrider.observe_coverage is
    'Internal: returns the catalog rows that connect the outbox tables to the publication.';

-- A polling relay has no publication, and its links are triggers (polling.sql).
create or replace function postrider.observe_source(slot_name text, publication text, tables text[], recorded jsonb)
returns jsonb language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    if publication is null then
        return postrider.observe_capture(slot_name, tables, recorded);
    end if;
    return postrider.observe_coverage(publication, tables, recorded);
end
$$;
comment on function postrider.observe_source is
    'Internal: returns the catalog rows that connect the outbox tables to a relay of either source.';

-- The results are read from the catalog rows of a system column, which no later DDL changes. A query can call this function
-- for each row of a partitioned outbox, so it is written in PL/pgSQL, which keeps its plan. The same applies to full_xid.
create or replace function postrider.table_history(relation oid,
    out created bigint, out stored bigint, out stored_command bigint)
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    select postrider.full_xid(a.xmin),
        postrider.full_xid(coalesce(t.xmin, case when c.relfilenode = c.oid then a.xmin else c.xmin end)),
        case when coalesce(t.xmax, a.xmax) = '0' then coalesce(t.cmin, a.cmin)::text::bigint else 0 end
    into created, stored, stored_command
    from pg_class c join pg_attribute a on a.attrelid = c.oid and a.attnum = -1
    left join pg_attribute t on t.attrelid = c.reltoastrelid and t.attnum = -1
    where c.oid = relation;
end
$$;
comment on function postrider.table_history is
    'Internal: returns the transaction that created a table, and the transaction and command that created its storage.';

-- A concurrent REPACK switches to the new indexes one command before it switches to the new table, whereas ALTER TABLE
-- rebuilds the indexes afterwards. A command number is valid only while xmax is 0, and a crash or a promotion can reset it
-- to 0.
create or replace function postrider.was_repacked(relation oid) returns boolean
language sql stable set search_path = pg_catalog, pg_temp as $$
    select current_setting('server_version_num')::integer >= 190000 and exists (
        select from pg_class c
        left join pg_depend toast on toast.classid = 'pg_class'::regclass and toast.objid = c.reltoastrelid
            and toast.refobjid = c.oid
        join pg_index x on x.indrelid = c.oid
        join pg_class i on i.oid = x.indexrelid
        where c.oid = relation and i.xmin = coalesce(toast.xmin, c.xmin)
            and i.xmax = '0' and coalesce(toast.xmax, c.xmax) = '0'
            and nullif(i.cmin::text::bigint, 0) + 1 = coalesce(toast.cmin, c.cmin)::text::bigint)
$$;
comment on function postrider.was_repacked is
    'Internal: returns true if REPACK (CONCURRENTLY) created the table''s current storage.';

-- The threat: the owner of a table can attach code to it, such as a function in an index, a constraint or a trigger.
-- PostgreSQL runs that code as whichever role uses the table, and some of it already while it plans a SELECT. The owner of an
-- outbox table could thus act with the privileges of the relay, of an operator, or of the owner of this schema.
--
-- The function lists each object through which "command" on the table "target" would run code that an untrusted role
-- controls. "command" is select, insert, update or delete. "function" is the function that the untrusted role owns, if any.
-- A role is trusted if it is a member of the current role, or of the owner of check_coverage.
--
-- The subqueries answer four questions in turn:
--   1. Which tables does the statement use, and how?          foreign_keys, reached, relations
--   2. Which triggers, expressions and types does that use?   triggers, table_expressions, used_types, nested_types, types,
--                                                             expressions
--   3. Which functions do those call?                         calls
--   4. Who can choose the code that runs?                     controlled
-- A "catalog" and an "id" identify an object for pg_describe_object. A "tree" is a parsed expression as the catalog stores it.
-- It is searched as text, because the catalog records no dependency on built-in functions.
--
-- The binary also runs this query by itself, where the function is not installed. It must therefore remain one query, and
-- must not refer to the schema postrider.
create or replace function postrider.untrusted_code(target oid, command text)
returns table (object text, function text)
language sql stable set search_path = pg_catalog, pg_temp set jit = off as $$
    with recursive
    -- All foreign keys. No catalog may be scanned once for each partition, and pg_constraint has no index on confrelid.
    foreign_keys as materialized (
        select conrelid, confrelid, confdeltype from pg_constraint where contype = 'f'),

    -- Each table that the statement uses, with the command that runs on it. "follows_parent" marks a partition whose columns
    -- and ancestors are examined with its parent.
    reached (relation, verb, follows_parent) as (
        select target, command, false
        union
        select next.* from reached r, lateral (
            -- The partitions of a partitioned table (relkind p). An UPDATE can move a row to another partition.
            select i.inhrelid, v, true
            from (select inhrelid from pg_inherits
                    where inhparent = r.relation and (select relkind = 'p' from pg_class where oid = r.relation) offset 0) i,
                unnest(case r.verb when 'update' then '{update,delete,insert}' else array[r.verb] end) v
            union all
            -- The tables that refer to a deleted row.
            select k.conrelid, case
                when k.confdeltype in ('a', 'r') then 'select'  -- NO ACTION, RESTRICT
                when k.confdeltype = 'c' then 'delete'          -- CASCADE
                else 'update' end, false                        -- SET NULL, SET DEFAULT
            from foreign_keys k where r.verb = 'delete' and k.confrelid = r.relation
            union all
            -- The tables to which an inserted row refers.
            select k.confrelid, 'select', false
            from foreign_keys k where r.verb = 'insert' and k.conrelid = r.relation) next),

    -- The same tables with their owners and kinds. "writes" says that new rows are computed. The arrays here and below hide
    -- row estimates, for which the server would allocate gigabytes.
    relations as (
        select c.oid, c.relowner, c.relkind, r.verb, r.verb in ('insert', 'update') as writes, r.follows_parent
        from unnest(array(select relation from reached), array(select verb from reached),
            array(select follows_parent from reached)) r (relation, verb, follows_parent)
        join pg_class c on c.oid = r.relation),

    -- The triggers that can fire. Disabled ones (D) are left out, and so are those of keys, which refer to an index. tgisinternal
    -- cannot be used, because PostgreSQL 14 also sets it for a partition's copy of a trigger. tgtype has one bit for each command.
    triggers as (
        select t.oid, t.tgfoid, t.tgqual, r.relowner
        from relations r join pg_trigger t on t.tgrelid = r.oid
        where t.tgenabled <> 'D' and t.tgconstrindid = 0
            and t.tgtype & case r.verb when 'insert' then 4 when 'delete' then 8 when 'update' then 16 else 0 end <> 0),

    -- The expressions of those tables, whose "author" is the table's owner. The planner evaluates their constant parts, even
    -- if it does not use them.
    table_expressions (catalog, id, tree, author) as (
        select e.*, r.relowner from relations r, lateral (
            -- The expressions and predicates of indexes.
            select 'pg_class'::regclass, indexrelid, concat(indexprs, indpred) from pg_index where indrelid = r.oid
            union all
            -- The expressions of extended statistics.
            select tableoid, oid, stxexprs::text from pg_statistic_ext where stxrelid = r.oid
            union all
            -- The partition keys of the table and its ancestors.
            select 'pg_class'::regclass, partrelid, partexprs::text from pg_partitioned_table
            where (r.relkind = 'p' or not r.follows_parent) and partrelid in (select relid from pg_partition_ancestors(r.oid))
            union all
            -- Check constraints, which the planner also reads for constraint exclusion.
            select tableoid, oid, conbin::text from pg_constraint
            where conrelid = r.oid and (r.writes or current_setting('constraint_exclusion') <> 'off')
            union all
            -- Virtual generated columns (v, since PostgreSQL 18) for every command, stored ones (s) for a write, and all
            -- defaults for an INSERT.
            select d.tableoid, d.oid, d.adbin::text
            from pg_attrdef d join pg_attribute a on a.attrelid = d.adrelid and a.attnum = d.adnum
            where d.adrelid = r.oid
                and (r.writes or command = 'insert' or current_setting('server_version_num')::integer >= 180000)
                and (a.attgenerated = 'v' or (a.attgenerated = 's' and r.writes) or command = 'insert')) e
        union all
        -- The WHEN conditions of the triggers.
        select 'pg_trigger'::regclass, oid, tgqual::text, relowner from triggers),

    -- The types of the columns, and those to which the expressions convert a value. "checked" says whether a value may be
    -- converted to the type, which runs the constraints of a domain.
    used_types (id, checked) as (
        select a.atttypid, r.writes
        from relations r, lateral (select atttypid from pg_attribute where attrelid = r.oid and attnum > 0 offset 0) a
        where not r.follows_parent
        union
        select m[1]::oid, true from table_expressions, regexp_matches(tree, '[:]resulttype ([0-9]+)', 'g') m
        where command <> 'select'),

    -- Those types, and all that they are built from.
    nested_types (id, checked) as (
        select * from unnest(array(select id from used_types), array(select checked from used_types))
        union
        select next.* from nested_types t join pg_type y on y.oid = t.id, lateral (
            select y.typbasetype, t.checked                                                          -- of a domain
            union all select y.typelem, true                                                         -- of an array
            union all select atttypid, true from pg_attribute where attrelid = y.typrelid and attnum > 0  -- of a composite type
            union all select rngsubtype, true from pg_range where rngtypid = y.oid                   -- of a range
            union all select rngtypid, true from pg_range where rngmultitypid = y.oid                -- of a multirange
            -- The types to which a domain's constraints and its default convert a value.
            union all select m[1]::oid, true
            from (select conbin::text from pg_constraint where contypid = y.oid
                    union all select y.typdefaultbin::text where command = 'insert') e (tree),
                regexp_matches(e.tree, '[:]resulttype ([0-9]+)', 'g') m
            where t.checked) next),

    -- The same rows, without the planner's estimate.
    types (id, checked) as (
        select * from unnest(array(select id from nested_types), array(select checked from nested_types))),

    -- The expressions of the tables, and the constraints and defaults of the domains.
    expressions (catalog, id, tree, author) as (
        select * from table_expressions
        union all
        select e.*, y.typowner from types t join pg_type y on y.oid = t.id and t.checked, lateral (
            select tableoid, oid, conbin::text from pg_constraint where contypid = y.oid
            union all select y.tableoid, y.oid, y.typdefaultbin::text where command = 'insert') e),

    -- Each function that can be called, with the object that calls it. Only an expression has an author, who chooses the
    -- function's arguments.
    calls (catalog, id, callee, author) as (
        -- The functions and operators in the expressions.
        select catalog, id, m[2]::oid, author from expressions, regexp_matches(tree, '[:](op)?funcid ([0-9]+)', 'g') m
        union all
        select 'pg_trigger'::regclass, oid, tgfoid, null from triggers
        union all
        -- The casts from and to the types.
        select tableoid, oid, castfunc, null from pg_cast
        where castsource in (select id from types) or casttarget in (select id from types)
        union all
        -- The difference function of a range type, which the planner calls for its estimates.
        select 'pg_type'::regclass, rngtypid, rngsubdiff, null from pg_range where rngtypid in (select id from types)),

    -- Each object with a role that can choose what code it runs, which is its "controller".
    controlled (catalog, id, callee, controller) as (
        -- The owner of a function can replace its body.
        select c.catalog, c.id, p.oid, p.proowner from calls c join pg_proc p on p.oid = c.callee
        union
        -- The author of an expression can misuse a trusted function, such as query_to_xml. Only these are accepted:
        select c.catalog, c.id, null, c.author from calls c join pg_proc p on p.oid = c.callee
        where not (
            -- an immutable function (i), or one without arguments that is not built in,
            p.provolatile = 'i' or (p.pronargs = 0 and p.pronamespace <> 'pg_catalog'::regnamespace)
            -- a function that is common in defaults,
            or p.proname in ('nextval', 'clock_timestamp', 'random', 'gen_random_uuid', 'uuidv4', 'uuidv7', 'concat', 'format')
            -- and a stable function (s) that neither takes nor returns a pseudo-type (p) or XML.
            or p.provolatile = 's' and not exists (select from pg_type y
                where y.oid = any (p.proargtypes::oid[] || p.prorettype) and (y.typtype = 'p' or y.typname = 'xml')))
        union
        -- The owner of an operator chooses its commutator and negator, with which the planner may replace it.
        select catalog, id, null, o.oprowner from expressions, regexp_matches(tree, '[:]opno ([0-9]+)', 'g') m, pg_operator o
        where o.oid = m[1]::oid
        union
        -- The owner of a table can write any statement in a rule. ev_type is the number of the command.
        select w.tableoid, w.oid, null, r.relowner from relations r join pg_rewrite w on w.ev_class = r.oid
        where w.ev_type::text = case r.verb when 'update' then '2' when 'insert' then '3' when 'delete' then '4' end
        union
        -- The same goes for whatever is neither an ordinary (r) nor a partitioned table (p), such as a view or a foreign table.
        select 'pg_class'::regclass, oid, null, relowner from relations where relkind not in ('r', 'p'))

    -- The objects whose controller is a member neither of the current role, nor of the owner of these functions.
    select distinct on (1, 2) pg_describe_object(catalog, id, 0), callee::regprocedure::text from controlled
    where not pg_has_role(controller, current_user, 'member') and not exists (
        select from pg_proc p join pg_namespace n on n.oid = p.pronamespace
        where n.nspname = 'postrider' and p.proname = 'check_coverage' and pg_has_role(controller, p.proowner, 'member'))
    order by 1, 2
$$;
comment on function postrider.untrusted_code is
    'Internal: lists the objects through which a statement on a table would run an untrusted role''s code.';

-- If another role owns the table or a partition, the function first takes a lock that keeps that role from adding untrusted
-- code until the transaction ends, but does not delay writers.
create or replace function postrider.require_trusted_code(relation oid, command text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    object text;
begin
    if exists (select from pg_class c where not pg_has_role(c.relowner, current_user, 'member')
            and c.oid in (select relid from pg_partition_tree(relation) union select relation)) then
        -- The planner would see objects that an older snapshot hides from this check.
        if current_setting('transaction_isolation') <> 'read committed' or pg_is_in_recovery() then
            raise insufficient_privilege using message = format(
                'the table %s can be examined only on a primary, at isolation level read committed', relation::regclass);
        end if;
        execute format('lock table %s in share update exclusive mode', relation::regclass);
    end if;
    select u.object into object from postrider.untrusted_code(relation, command) u limit 1;
    if found then
        raise insufficient_privilege using
            message = format('%s would run code of another role with the privileges of %I', object, current_user),
            hint = format('Drop it, or review its functions and make %I their owner.', current_user);
    end if;
end
$$;
comment on function postrider.require_trusted_code is
    'Internal: fails with insufficient_privilege if untrusted_code finds anything.';

-- A row that was inserted before "link" existed never reached the relay. The result true therefore excuses a gap, and is
-- returned only if the catalog or the rows show that there was no such row. A missing privilege or a busy table gives false.
--
-- The test relies on the statistics about updates, which lag and can be reset. It examines only the first 100,000 visible
-- rows, where earlier rows normally are, and cannot see a row that has been deleted.
create or replace function postrider.was_empty(relation oid, link jsonb) returns boolean
language plpgsql
set search_path = pg_catalog, pg_temp set row_security = off set synchronize_seqscans = off
set constraint_exclusion = off set lock_timeout = '2s' as $$
declare
    -- The transaction that created the link, and the number of that command within it.
    link_xid constant bigint := postrider.full_xid((link ->> 2)::xid);
    link_command bigint;
    history constant record := postrider.table_history(relation);
    -- Whether that transaction also created the table.
    is_created_with_link constant boolean := history.created = link_xid;
    -- Whether the table was never rewritten or truncated, which gives it a file with another number than its OID.
    has_first_file constant boolean := pg_relation_filenode(relation) = relation;
    is_empty boolean;
begin
    -- A rolled-back change overwrites cmin; then assume the last command.
    select coalesce(max(l.cmin::text::bigint), 4294967295) into link_command from (
        select xmin, xmax, cmin from pg_inherits where inhrelid = (link ->> 1)::oid and link ->> 0 = 'partition'
        union all select xmin, xmax, cmin from pg_publication_rel where oid = (link ->> 1)::oid
        union all select xmin, xmax, cmin from pg_type where oid = (link ->> 1)::oid) l
    where l.xmin = (link ->> 2)::xid and l.xmax = '0';
    -- Command numbers are not in the WAL, so they are all 0 after a crash or a promotion.
    if is_created_with_link and history.stored_command = 0 then
        link_command := 4294967295;
    end if;

    -- The cases that the catalog decides.
    if history.stored > greatest(link_xid, history.created) then
        -- A later rewrite has given the rows a new xmin, which hides when they were inserted.
        return false;
    elsif history.created > link_xid or (is_created_with_link and has_first_file and history.stored_command >= link_command) then
        -- The table did not exist before the link.
        return true;
    elsif pg_stat_get_tuples_updated(relation) > 0 then
        -- An UPDATE gives a row a new xmin too.
        return false;
    elsif link ->> 0 = 'partition' and history.created <> link_xid and link_command > 0 then
        -- ATTACH PARTITION was not the first write of its transaction, so one with a higher ID may have inserted before it.
        return false;
    end if;

    -- Otherwise the rows decide.
    begin
        perform postrider.require_trusted_code(relation, 'select');
        execute format($scan$
            select not exists (
                select
                from (select $1, $2, $3, $4, $5) known (link_xid, link_command, is_created_with_link, storage_command, has_first_file),
                    (select ctid, x.next - ((x.next - xmin::text::bigint) & 4294967295) as xid, cmin::text::bigint as command
                        from only %s, (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) x (next)
                        limit 100000) inserted
                -- The condition is true for a row that may be older than the link.
                where case
                    -- The link's own transaction inserted the row. A rewrite would have hidden the order of the commands.
                    when inserted.xid = link_xid then inserted.command < link_command or not has_first_file
                    -- A transaction with a lower ID inserted it. If the table is as new as the link, it cannot have done so earlier.
                    when inserted.xid < link_xid then not is_created_with_link
                    -- A higher ID counts as later, unless it is a savepoint of the link's transaction. That inserted the table's
                    -- first row, after the command that created the table and before the one that created the link.
                    else is_created_with_link and inserted.ctid = '(0,1)' and inserted.xid <= link_xid + 64
                        and inserted.command > storage_command and inserted.command < link_command end)$scan$,
            relation::regclass)
        into is_empty using link_xid, link_command, is_created_with_link, history.stored_command, has_first_file;
        -- This is not an error. Only rolling the block back releases its locks on the table before the transaction ends.
        raise no_data_found;
    exception when no_data_found then
        null;
    end;
    return is_empty;
exception when insufficient_privilege or lock_not_available then
    return false;
end
$$;
comment on function postrider.was_empty is
    'Internal: returns true if the table provably had no rows when a catalog row connected it to the relay.';

-- This function reads no user column. It refuses the caller's own tables, which the caller can examine directly.
create or replace function postrider.was_empty_as_owner(relation oid, link jsonb) returns boolean
language sql security definer set search_path = pg_catalog, pg_temp as $$
    select case when c.relkind = 'r' and has_table_privilege(session_user, 'postrider.relay', 'select')
        and not pg_has_role(session_user, c.relowner, 'member') then postrider.was_empty(relation, link) else false end
    from pg_class c where c.oid = relation
$$;
comment on function postrider.was_empty_as_owner is
    'Internal: calls was_empty for the relay, which may lack SELECT on an outbox table.';

-- "observed" is the relation's own entry in an observation, and "recorded" is the whole earlier observation. There is a gap:
--   - if the relation has a problem, or had one at the last check;
--   - if its table's links to the publication, or its table's polling trigger, have changed;
--   - if its links are the same, but it was rewritten and may have been unlogged in the meantime;
--   - if it is new or was attached again, unless it provably brought no rows along.
create or replace function postrider.gap_cause(relation oid, observed jsonb, recorded jsonb) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    before jsonb := recorded -> relation::text;
    root_before jsonb := recorded -> (observed ->> 'root');
    publication_links constant jsonpath := 'strict $.links[*] ? (@[0] != "partition")';
    cause text := 'partition_attached';
    links jsonb := observed -> 'links';
    link jsonb;
    named jsonb;
begin
    if observed ? 'problem' or before ? 'problem' then
        return case when coalesce(observed ->> 'problem', before ->> 'problem') in ('unlogged', 'foreign')
            then 'not_logged' else 'publication_changed' end;
    elsif jsonb_path_query_array(coalesce(before, root_before), publication_links)
            <> jsonb_path_query_array(observed, publication_links) then
        return 'publication_changed';
    -- EXCEPT leaves nothing in the catalog once it is undone, but it has then inserted and deleted a row.
    elsif coalesce(before, root_before) #> '{exclusions,0}' <> observed #> '{exclusions,0}'
            and coalesce(before, root_before) #> '{exclusions,1}' <> observed #> '{exclusions,1}' then
        return 'publication_changed';
    elsif before -> 'links' = links then
        -- SET UNLOGGED followed by SET LOGGED leaves only a rewrite behind. PostgreSQL refuses it for a table that the
        -- publication lists directly, and a column change or a concurrent REPACK explains the rewrite.
        return case when before -> 'storage' <> observed -> 'storage'
            and not exists (select from pg_publication_rel where oid = (links -> -1 ->> 1)::oid and prrelid = relation)
            and not exists (select from pg_attribute a, postrider.table_history(relation) h
                where a.attrelid = relation and a.attnum > 0 and postrider.full_xid(a.xmin) = h.stored)
            and not postrider.was_repacked(relation) then 'not_logged' end;
    end if;
    if root_before is null then
        cause := case when jsonb_path_exists(recorded, '$.* ? (@.table == $table)', observed)
            then 'table_replaced' else 'table_added' end;
    end if;
    -- A table that was in use under the outbox's name can be empty again after missing events.
    if coalesce(pg_relation_size(relation), 0) = 0
            and (cause <> 'table_replaced' or pg_stat_get_tuples_inserted(relation) = 0) then
        return null;
    elsif before is not null or cause = 'table_added' then
        return cause;
    elsif cause = 'table_replaced' then
        -- The relay has read this table since it got the outbox's name, which also renamed its row type.
        select jsonb_build_array('name', t.oid, t.xmin) into named
        from pg_class c join pg_type t on t.oid = c.reltype where c.oid = (observed ->> 'root')::oid;
        if not exists (select from jsonb_each(recorded) e where e.value -> 'links' -> 0 = links -> 0)
            or exists (select from jsonb_path_query(observed, publication_links) l
                where postrider.full_xid((l ->> 2)::xid) > postrider.full_xid((named ->> 2)::xid)) then
            return cause;
        end if;
        links := links || jsonb_build_array(named);
    end if;
    for link in select jsonb_array_elements(links) except select jsonb_path_query(recorded, 'strict $.*.links[*]') loop
        if not (postrider.was_empty(relation, link) or postrider.was_empty_as_owner(relation, link)) then
            return cause;
        end if;
    end loop;
    return null;
end
$$;
comment on function postrider.gap_cause is
    'Internal: compares a table or partition with the record, and returns why its coverage is not proven, or null.';

-- A relation may have lost coverage before it left the outbox. It is observed under its current name. "remaining" describes
-- the relations that are still part of the outbox.
create or replace function postrider.departed_gaps(slot_name text, publication text, tables text[], recorded jsonb,
    remaining jsonb, checkpoint_xid bigint)
returns jsonb language sql set search_path = pg_catalog, pg_temp set jit = off as $$
    with existing as materialized (
        select key, value from jsonb_each(recorded)
        where value ->> 'table' = any (tables) and (value ->> 'root' = key or not remaining ? key)
            and exists (select from pg_class where oid = key::oid)),
    trees as materialized (
        select key, value, postrider.observe_source(slot_name, publication, array[key::oid::regclass::text], null) as tree
        from existing),
    compared as materialized (
        select member.key, root.value -> 'table' as outbox, case
            when root.value -> 'links' is distinct from root.tree -> root.key -> 'links' then 'publication_changed'
            when root.tree ? member.key then postrider.gap_cause(member.key::oid, member.value, recorded)
            -- A detached partition has no links any more, but its storage still shows a rewrite.
            when own.key is not null then postrider.gap_cause(member.key::oid,
                member.value || jsonb_build_object('storage', own.tree -> own.key -> 'storage'), recorded) end as cause
        from trees root cross join jsonb_each(recorded || root.tree) member left join trees own on own.key = member.key
        where root.value ->> 'root' = root.key and member.value ->> 'root' = root.key and not remaining ? member.key)
    select coalesce(jsonb_agg(jsonb_build_object('relation', key::bigint, 'table', outbox, 'cause', cause,
        'from', case when recorded ? key then checkpoint_xid else 0 end)), '[]')
    from compared where cause is not null
$$;
comment on function postrider.departed_gaps is 'Internal: returns the gaps of replaced tables and detached partitions.';

create or replace function postrider.find_table(name text) returns oid
language sql stable set search_path = pg_catalog, pg_temp as $$
    select c.oid from pg_class c
    where c.relnamespace = (select oid from pg_namespace where nspname = (parse_ident($1))[1]::name)
        and c.relname = (parse_ident($1))[2]::name and c.relkind in ('r', 'p')
$$;
comment on function postrider.find_table is
    'Internal: returns the OID of the table with this schema-qualified name, or null. It needs no privilege on the schema.';

create or replace function postrider.table_tree(root oid) returns table (relation oid, attached bigint)
language sql stable set search_path = pg_catalog, pg_temp set jit = off as $$
    with recursive tree (relation, attached) as (
        select root, null::bigint
        union all
        select i.inhrelid, postrider.full_xid(i.xmin) from tree t join pg_inherits i on i.inhparent = t.relation
        where (select relispartition from pg_class where oid = i.inhrelid))
    select * from tree
$$;
comment on function postrider.table_tree is
    'Internal: lists a table and its partitions, each with the transaction that attached it. It takes no table locks.';

-- The statistics still count rows that were deleted and vacuumed, and the size reveals those that the statistics do not
-- count yet.
create or replace function postrider.was_written(root oid) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = '2s' as $$
begin
    return exists (select from postrider.table_tree(root) t
        where case when pg_stat_get_tuples_inserted(t.relation) > 0 then true else pg_relation_size(t.relation) > 0 end);
exception when lock_not_available then
    return true;
end
$$;
comment on function postrider.was_written is
    'Internal: returns false if the table and its partitions show no trace of a row.';

-- "entry" is the table's life cycle. A relation that has joined the table in the meantime may have brought older rows
-- along.
create or replace function postrider.unread_gaps(name text, entry jsonb, since bigint) returns jsonb
language sql set search_path = pg_catalog, pg_temp set jit = off as $$
    select coalesce(jsonb_agg(jsonb_build_object('relation', t.relation::bigint, 'table', name, 'cause', 'table_added',
        'from', case when (postrider.table_history(t.relation)).created < since
            and coalesce(t.attached >= since, t.relation <> (entry ->> 'root')::oid) then 0 else since end)), '[]')
    from coalesce(postrider.find_table(name), (entry ->> 'root')::oid, 0::oid) root, postrider.table_tree(root) t
    where (select case when entry @> '{"is_written": true}' then true else postrider.was_written(root) end)
$$;
comment on function postrider.unread_gaps is
    'Internal: returns the gaps of a table that the relay has not read since the given transaction.';

-- An entry remembers that its table has had rows, because a vacuum and a crash can remove every trace of them. "is_foreign"
-- says that the entries are from another cluster.
create or replace function postrider.review_unread_tables(entries jsonb, is_foreign boolean) returns jsonb
language sql set search_path = pg_catalog, pg_temp set jit = off as $$
    select entries || coalesce(jsonb_object_agg(e.key, case
        when not e.value ?| '{unread_from, existing_from}' then e.value - 'proven_until'
        when is_foreign then (e.value - 'existing_from' - 'proven_until')
            || jsonb_build_object('root', root::bigint, 'unread_from', 0)
        when e.value @> '{"is_written": true}' or e.value ->> 'state' = 'removed' then e.value
        when not exists (select from pg_class where oid = root) then e.value - 'root' - 'unread_from' - 'existing_from'
        when postrider.was_written(root) then e.value || '{"is_written": true}'
        else e.value end), '{}')
    from (select * from jsonb_each(entries) where is_foreign or value ?| '{unread_from, existing_from}' offset 0) e,
        coalesce(postrider.find_table(e.key), case when not is_foreign then (e.value ->> 'root')::oid end) root
$$;
comment on function postrider.review_unread_tables is
    'Internal: updates the recorded entries of the tables that the relay does not read.';

-- The unread tables are those in the observation "before" but not in "after". "is_foreign" says that "before" is from
-- another cluster. The relay has read every event of the transactions below "checkpoint_xid". If a table's links are
-- unchanged, it will also read those below "followed_xid".
create or replace function postrider.mark_unread_tables(slot_name text, publication text, entries jsonb, before jsonb,
    after jsonb, is_foreign boolean, checkpoint_xid bigint, followed_xid bigint)
returns jsonb language sql set search_path = pg_catalog, pg_temp set jit = off as $$
    with tables as materialized (
        select value ->> 'table' as name, coalesce((select oid from pg_class where oid = key::oid and not is_foreign),
            postrider.find_table(value ->> 'table')) as root
        from jsonb_each(before) where value ->> 'root' = key and (is_foreign or not after ? key)
            and value ->> 'table' not in (select a.value ->> 'table' from jsonb_each(after) a)),
    departed as materialized (
        select t.*, postrider.was_written(t.root) as is_written,
            before @> postrider.observe_source(slot_name, publication, array[t.name], before) as is_intact
        from tables t where not after ? t.root::text)
    -- A table that was renamed has an entry under each name.
    select entries || coalesce(jsonb_object_agg(n.name, (coalesce(entries -> n.name, '{"state": "removed"}') - 'proven_until')
        || jsonb_build_object('root', d.root::bigint, 'is_written', d.is_written, 'unread_from', case
            when is_foreign then 0
            else greatest(checkpoint_xid, (entries -> n.name ->> 'proven_until')::bigint,
                case when d.is_intact then followed_xid end) end)), '{}')
    from departed d, lateral (
        select d.name union select key from jsonb_object_keys(entries) key where postrider.find_table(key) = d.root) n
$$;
comment on function postrider.mark_unread_tables is
    'Internal: records in the given entries that the relay no longer reads some tables.';

-- A gap without "relation" concerns all tables. Replacing a slot only widens gap_from and gap_to, as in earlier versions,
-- and that is read as such a gap.
create or replace function postrider.recorded_gaps(slot_name text) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
    relay record;
begin
    select gap_from::text::bigint, gap_to::text::bigint, coalesce(gap_details, '[]') as details,
        coalesce(coverage ->> 'cluster', system_identifier) as cluster
    into relay from postrider.relay where slot = slot_name and gap_from is not null;
    if not found then
        return '[]';
    -- Transaction IDs and OIDs of another cluster mean nothing here.
    elsif relay.cluster <> (select system_identifier::text from pg_control_system()) or relay.gap_from > relay.gap_to then
        return jsonb_build_array(jsonb_build_object('cause', 'slot_replaced', 'from', 0));
    elsif relay.details @> jsonb_build_array(jsonb_build_object('to', relay.gap_to)) then
        return relay.details;
    end if;
    return relay.details || jsonb_build_object('cause', 'slot_replaced', 'from', relay.gap_from, 'to', relay.gap_to);
end
$$;
comment on function postrider.recorded_gaps is 'Internal: returns the recorded gaps of a slot.';

-- A gap without an end ends now. "copied" marks a gap whose rows are in postrider.existing. The caller must hold the lock
-- on the slot's row.
create or replace function postrider.store_gaps(slot_name text, gaps jsonb) returns void
language sql set search_path = pg_catalog, pg_temp as $$
    update postrider.relay set (gap_from, gap_to, gap_details, coverage) = (
        select min(m."from")::text::xid8, max(m."to")::text::xid8, jsonb_agg(jsonb_strip_nulls(to_jsonb(m))),
            case when count(*) = 0 then coverage - 'has_restored_gaps' else coverage end
        from (
            select g.relation, g."table", g.cause, min(g."from") as "from",
                max(coalesce(g."to", pg_current_xact_id()::text::bigint)) as "to",
                max(coalesce(g.at, clock_timestamp())) as at, bool_and(g.copied is true) as copied
            from jsonb_to_recordset(gaps)
                g (relation bigint, "table" text, cause text, "from" bigint, "to" bigint, at timestamptz, copied boolean)
            group by 1, 2, 3 order by 1, 2, 3) m)
    where slot = slot_name
$$;
comment on function postrider.store_gaps is
    'Internal: replaces the gaps of a slot, merging those with the same table and cause.';

-- Deleted rows
--
-- A recovery sends only the rows that still exist. A gap whose rows have been sent therefore moves to the member "repaired" of
-- the record, and is closed only if nothing shows that rows were deleted. Otherwise it gets "is_lost", and stays until an
-- operator dismisses it. "sent_at" says when it has moved.
--
-- The evidence is the server's count of deleted rows. The member "deletions" of the record has:
--   counts      for each OID, the count at the last checkpoint but one and at the last. Both are raised by the rows that
--               Postrider itself has deleted since. They do not advance while a gap is open.
--   epoch       identifies the statistics that the counts refer to; a crash or a promotion replaces those
--   deleted_at  when a checkpoint last found that someone else had deleted rows, unless that is more than a day ago
--   was_reset   true if the statistics were replaced while deleted_at was present, so that they may lack further deletions
--
-- A dropped partition leaves no statistics, so it counts as deleted rows unless the member "finished" has its OID. That array
-- lists the partitions that drop_outbox_partition has dropped, and those whose range of time ended a day before a checkpoint.

-- The day allows for long transactions, and for a key without a time zone. The list does not grow while a gap is open, because
-- the checkpoint is then later than the gap's start. Reading the bounds takes no table lock.
create or replace function postrider.finished_partitions(coverage jsonb, relations jsonb, checkpoint_at timestamptz) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp set timezone = 'GMT' set datestyle = 'ISO' set jit = off as $$
begin
    return (
        select coalesce(jsonb_agg(e.key::bigint order by e.key::bigint), '[]') from jsonb_each(relations) e
        where e.value ->> 'root' <> e.key and (coverage -> 'finished' @> e.key::jsonb or exists (
            select from pg_partition_ancestors(e.key::oid) a, lateral (
                select case when k.partstrat = 'r' and k.partnatts = 1
                        and t.atttypid in ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)
                    then substring(pg_get_expr(c.relpartbound, 0) from ' TO [(]''([^'']+)''[)]')::timestamptz end
                from pg_class c join pg_inherits i on i.inhrelid = c.oid
                join pg_partitioned_table k on k.partrelid = i.inhparent
                join pg_attribute t on t.attrelid = k.partrelid and t.attnum = k.partattrs[0]
                where c.oid = a.relid limit 1) bound (ends)
            where bound.ends <= checkpoint_at - interval '1 day')));
end
$$;
comment on function postrider.finished_partitions is
    'Internal: returns the partitions of an observation that get no more rows, and can be dropped during a gap.';

create or replace function postrider.known_deletions(coverage jsonb) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
    stored constant jsonb := coverage -> 'deletions';
    epoch constant text := concat(extract(epoch from (select stats_reset from pg_stat_archiver)), ' ',
        extract(epoch from (select stats_reset from pg_stat_database where datname = current_database())));
begin
    if stored ->> 'epoch' = epoch then
        return stored;
    end if;
    return jsonb_strip_nulls(jsonb_build_object('epoch', epoch, 'counts', '{}'::jsonb,
        'deleted_at', stored -> 'deleted_at', 'was_reset', case when stored ? 'deleted_at' then true end));
end
$$;
comment on function postrider.known_deletions is
    'Internal: returns the recorded counts of deleted rows, as far as they refer to the present statistics.';

create or replace function postrider.repaired_gaps(coverage jsonb) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
    known jsonb;
begin
    if coalesce(coverage -> 'repaired', '[]') = '[]' then
        return '[]';
    end if;
    known := postrider.known_deletions(coverage);
    return (
        select jsonb_agg(case when known ? 'was_reset' or exists (
                select from (select g ->> 'relation' where g ? 'relation'
                    union all select jsonb_object_keys(coverage -> 'relations') where not g ? 'relation') r (relation)
                where pg_stat_get_tuples_deleted(relation::oid) > coalesce((known -> 'counts' -> relation ->> 0)::bigint, 0))
            then g || '{"is_lost": true}' else g end)
        from jsonb_array_elements(coverage -> 'repaired') g);
end
$$;
comment on function postrider.repaired_gaps is
    'Internal: returns the gaps whose rows have been sent, and marks those in which rows may have been deleted.';

-- VACUUM FULL and ALTER TABLE also give a table a new file, but they keep its rows.
create or replace function postrider.was_truncated(relation oid, since bigint) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp set row_security = off set synchronize_seqscans = off as $$
declare
    changed constant bigint := (select postrider.full_xid(xmin) from pg_class where oid = relation and relfilenode <> oid);
    has_older_row boolean;
begin
    if (changed >= since and pg_stat_get_tuples_inserted(relation) > 0) is not true then
        return false;
    end if;
    perform postrider.require_trusted_code(relation, 'select');
    execute format('select exists (select from only %s where postrider.full_xid(xmin) <= $1)', relation::regclass)
    into has_older_row using changed;
    return not has_older_row;
exception when insufficient_privilege then
    return true;
end
$$;
comment on function postrider.was_truncated is
    'Internal: returns true if TRUNCATE may have emptied the table since the given transaction.';

-- The caller closes the gaps in the same transaction. A logical message has no row, so a slot that may have skipped one cannot
-- be repaired. A table's rows from before it joined the outbox were not events yet when they were deleted.
create or replace function postrider.note_repaired_gaps(slot_name text, only_copied boolean, has_messages boolean)
returns void language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    relations constant jsonb := (select coverage -> 'relations' from postrider.relay where slot = slot_name for update);
    repaired jsonb;
begin
    select jsonb_agg((g - 'copied') || jsonb_strip_nulls(jsonb_build_object('sent_at', now(), 'is_lost', nullif(case
        when g ? 'relation' then not exists (select from pg_class where oid = (g ->> 'relation')::oid)
            or postrider.was_truncated((g ->> 'relation')::oid, (g ->> 'from')::bigint)
        else has_messages or exists (
            select from jsonb_object_keys(relations) r where postrider.was_truncated(r::oid, (g ->> 'from')::bigint))
        end, false))))
    into repaired from jsonb_array_elements(postrider.recorded_gaps(slot_name)) g
    where (g @> '{"copied": true}' or not only_copied)
        and not (g ->> 'cause' in ('table_added', 'partition_attached') and g @> '{"from": 0}');
    update postrider.relay
    set coverage = coalesce(coverage, '{}') || jsonb_build_object('repaired', coalesce(coverage -> 'repaired', '[]') || repaired)
    where slot = slot_name and repaired is not null;
end
$$;
comment on function postrider.note_repaired_gaps is
    'Internal: records that the rows of a slot''s gaps have been sent, as far as they exist.';

-- A session reports its deletions up to about ten seconds late, so a repaired gap is watched for longer than that. The function
-- takes no transaction ID unless something has changed.
create or replace function postrider.review_deletions(slot_name text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    relay record;
    known jsonb;
    change jsonb;
begin
    select coverage, gap_from, confirmed_at into relay from postrider.relay where slot = slot_name;
    if relay.coverage @? '$.repaired[*] ? (!exists(@.is_lost))' then
        select jsonb_build_object('repaired', coalesce(jsonb_agg(g), '[]')) into change
        from jsonb_array_elements(postrider.repaired_gaps(relay.coverage)) g
        where g ? 'is_lost' or (g ->> 'sent_at')::timestamptz > now() - interval '15 seconds';
    elsif relay.gap_from is null then
        known := postrider.known_deletions(relay.coverage);
        select jsonb_build_object('deletions', jsonb_strip_nulls(jsonb_build_object('epoch', known -> 'epoch',
            'counts', coalesce(jsonb_object_agg(relation, jsonb_build_array(last, greatest(last, present))), '{}'),
            'deleted_at', case when bool_or(present > last) then to_jsonb(now())
                when (known ->> 'deleted_at')::timestamptz > now() - interval '1 day' then known -> 'deleted_at' end)))
        into change
        from jsonb_object_keys(relay.coverage -> 'relations') relation, pg_stat_get_tuples_deleted(relation::oid) present,
            coalesce((known -> 'counts' -> relation ->> 1)::bigint, 0) last
        where greatest(last, present) > 0
        having count(*) > 0 or relay.coverage ? 'deletions';
        select coalesce(change, '{}') || jsonb_strip_nulls(jsonb_build_object('finished', nullif(finished, '[]'))) into change
        from postrider.finished_partitions(relay.coverage, relay.coverage -> 'relations', relay.confirmed_at) finished;
    end if;
    if relay.coverage || change <> relay.coverage then
        -- A wait for a synchronous standby would hold the lock on the row.
        perform set_config('synchronous_commit', 'local', true);
        update postrider.relay r set coverage = r.coverage || change where r.coverage = relay.coverage
            and r.slot in (select slot from postrider.relay where slot = slot_name for update skip locked);
    end if;
end
$$;
comment on function postrider.review_deletions is
    'Internal: decides about the repaired gaps of a slot, or records its tables'' counts of deleted rows for a checkpoint.';

-- "deleted" has the number of rows for each OID. Only the tables from which the caller may delete count.
create or replace function postrider.excuse_deletions(deleted jsonb) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
    caller constant name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    relation text;
    number bigint;
begin
    perform set_config('synchronous_commit', 'local', true);
    for relation, number in
        select key, value::bigint from jsonb_each_text(deleted)
        where value::bigint > 0 and exists (
            select from (select key::oid union select relid from pg_partition_ancestors(key::oid)) t (oid)
            where has_table_privilege(caller, t.oid, 'delete'))
    loop
        update postrider.relay r set coverage = r.coverage || (
            select jsonb_build_object('deletions', jsonb_set(known, array['counts', relation], jsonb_build_array(
                coalesce((known -> 'counts' -> relation ->> 0)::bigint, 0) + number,
                coalesce((known -> 'counts' -> relation ->> 1)::bigint, 0) + number)))
            from postrider.known_deletions(r.coverage) known)
        where r.coverage -> 'relations' ? relation;
    end loop;
end
$$;
comment on function postrider.excuse_deletions is
    'Internal: records that prune or erase has deleted outbox rows, so that those do not count as lost in a gap.';

-- The check
--
-- check_coverage comes first, and its steps follow in the order in which it calls them. find_gaps lists the reasons for a
-- gap. A parameter of type record is the variable of the same name in check_coverage. Its fields are the OUT parameters of
-- the step that returned it, except that those of "relay" are the columns of the first query.
--
-- The IMMUTABLE functions only compute values. The VOLATILE ones must remain so even if they write nothing, because each of
-- their statements needs a new snapshot. All of them run as the caller, and inherit the planner settings of check_coverage.

-- The tables default to the recorded ones. The modes are:
--   'read'    changes nothing;
--   'record'  stores the result, and leaves recorded tables that are not in the list as they are. With the WAL, it acts
--             like 'read' if the slot is active and the list has a table that the relay has stopped reading;
--   'stream'  also removes those tables. Only the session that holds the slot knows which tables are being read. With
--             polling, a table is read for as long as it has its trigger, so it stays while its coverage is proven.
-- Returns null if the slot is not recorded, and otherwise an object with:
--   source     "wal" or "polling"
--   recorded   whether there was a record to compare with, or is one now
--   changed    in mode 'read', whether mode 'stream' would store anything; otherwise false
--   gaps       the stored gaps and the new ones, each with the relation's current "name"
--   growing_gaps  the gaps of tables that init has added but neither the relay nor the list has. They have no end, and are
--              stored when the table is read again or removed.
--   tables     the life cycles, without those of listed tables that the relay reads as usual
--   former, mapping, is_failover_slot  as in the record
--   has_restored_gaps  whether the gaps have been open since the database was restored
--   repaired   the result of repaired_gaps
--   relations  {oid, root, table, name, problem} for each observed relation; root is true for an outbox table
--   children   the names of inheritance children that are not outbox tables
--   other_exclusions  if the publication's EXCEPT list has an outbox table, the names of the other tables in that list
create or replace function postrider.check_coverage(slot_name text, tables text[] default null, mode text default 'read',
    publication_name text default null)
returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set jit = off as $$
declare
    relay record;
    baseline record;
    observed record;
    effective_mode text;
    comparison record;
    findings record;
    outcome record;
begin
    select slot, source, coverage, postrider.recorded_gaps(slot) as gaps,
        coalesce(confirmed_xid::text::bigint, 0) as checkpoint_xid,
        case when source <> 'polling' then coalesce(publication_name,
            (select pubname::text from pg_publication where oid = publication_oid::oid), publication) end as publication,
        this_cluster, this_home,
        (coverage ->> 'cluster' <> this_cluster or coverage -> 'home' <> to_jsonb(this_home)) is true as is_foreign
    into relay from postrider.relay,
        (select c.system_identifier::text, 'postrider.relay'::regclass::oid from pg_control_system() c) here (this_cluster, this_home)
    where slot = slot_name;
    if not found then
        return null;
    end if;
    baseline := postrider.coverage_baseline(relay.source, relay.coverage, relay.gaps, relay.this_cluster, relay.this_home);

    observed := postrider.observe_tables(relay, baseline, tables);
    -- A table must not be recorded as resumed while the relay that has the slot still passes over its rows.
    effective_mode := case when mode = 'record' and observed.resumed <> '{}' and relay.source = 'wal'
        and postrider.has_active_reader(slot_name) then 'read' else mode end;

    comparison := postrider.compare_coverage(baseline.relations, observed.relations, observed.tables, observed.resumed,
        observed.still_captured, relay.checkpoint_xid, effective_mode);
    findings := postrider.find_gaps(relay, baseline, observed, comparison);
    outcome := postrider.coverage_outcome(relay, baseline, observed, comparison, findings, effective_mode);

    if outcome.must_store then
        -- This locks the row. It also assigns the transaction ID that ends the new gaps, so no earlier step may write.
        update postrider.relay r set coverage = r.coverage
        where r.slot = slot_name and r.coverage is not distinct from relay.coverage;
        if not found then
            raise serialization_failure using message = 'another session recorded the coverage at the same time';
        end if;
        outcome.gaps := postrider.store_coverage(relay, baseline, findings, outcome);
    end if;
    return postrider.report_coverage(relay, baseline, observed, outcome, effective_mode);
end
$$;
comment on function postrider.check_coverage is
    'Internal: checks that every row of a slot''s outbox tables has reached the relay, and reports or records the gaps.';

create or replace function postrider.coverage_baseline(source text, coverage jsonb, stored_gaps jsonb, this_cluster text,
    this_home oid,
    out relations jsonb,        -- the recorded observation, or null if there is none whose OIDs are valid here
    out former jsonb,           -- "former" in the record
    out life_cycles jsonb,      -- "tables" in the record
    out gaps jsonb,             -- the gaps that were open before this check
    out is_restored boolean)    -- whether this is the record of a polling relay, and was restored from a dump
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    former := '[]';
    life_cycles := coalesce(coverage -> 'tables', '{}');
    gaps := stored_gaps;
    is_restored := source = 'polling'
        and (coverage ->> 'cluster' <> this_cluster or coverage -> 'home' <> to_jsonb(this_home)) is true;
    if is_restored then
        -- Triggers and pending events survive a dump and restore, so it opens no gap. Recorded OIDs and transaction IDs do
        -- not, so a gap that was already open may now concern any row.
        if stored_gaps <> '[]' then
            gaps := '[{"cause": "trigger_changed", "from": 0}]';
        end if;
    elsif coverage ->> 'cluster' = this_cluster then
        relations := coverage -> 'relations';
        former := coverage -> 'former';
    end if;
end
$$;
comment on function postrider.coverage_baseline is
    'Internal: returns the parts of the last check''s record that are valid in this database.';

create or replace function postrider.observe_tables(relay record, baseline record, given_tables text[],
    out tables text[],          -- the names of the listed tables, which are the ones to check
    out relations jsonb,        -- the observation of those tables
    out life_cycles jsonb,      -- the recorded life cycles, after review_unread_tables
    out resumed jsonb,          -- {name: OID} for the listed tables that the relay has not been reading
    out resumed_gaps jsonb,     -- their gaps, which begin where the relay stopped and not at their first rows
    out still_captured jsonb)   -- with polling, the observation of the unlisted tables that the relay still reads
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    tables := given_tables;
    if tables is null then
        tables := array(select distinct value ->> 'table' from jsonb_each(baseline.relations));
    end if;
    relations := postrider.observe_source(relay.slot, relay.publication, tables, baseline.relations);
    life_cycles := postrider.review_unread_tables(baseline.life_cycles, is_foreign => baseline.relations is null);

    resumed := '{}';
    resumed_gaps := '[]';
    if life_cycles @? '$.*.unread_from' or life_cycles @? '$.*.existing_from' then
        select coalesce(jsonb_object_agg(e.key, root::bigint), '{}'),
            jsonb_path_query_array(coalesce(jsonb_agg(postrider.unread_gaps(relations -> root::text ->> 'table', e.value,
                least((e.value ->> 'unread_from')::bigint, (e.value ->> 'existing_from')::bigint))), '[]'), 'strict $[*][*]')
        into resumed, resumed_gaps
        from (select * from jsonb_each(life_cycles) where value ?| '{unread_from, existing_from}' offset 0) e,
            coalesce(postrider.find_table(e.key), (e.value ->> 'root')::oid) root
        where relations ? root::text;
    end if;

    still_captured := '{}';
    if relay.source = 'polling' then
        still_captured := postrider.observe_still_captured(relay, baseline, tables, relations);
    end if;
end
$$;
comment on function postrider.observe_tables is 'Internal: returns the present state of a relay''s outbox tables.';

create or replace function postrider.has_active_reader(slot text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    return exists (select from pg_replication_slots where slot_name = slot and active);
end
$$;
comment on function postrider.has_active_reader is 'Internal: returns true if a session is reading the replication slot.';

-- "recorded" and "observed" are observations. observe_tables describes the next three parameters.
create or replace function postrider.compare_coverage(recorded jsonb, observed jsonb, tables text[], resumed jsonb,
    still_captured jsonb, checkpoint_xid bigint, mode text,
    out is_intact boolean,      -- whether everything is as recorded and has no problem, which proves coverage
    out suspects jsonb,         -- {relation, table, from} for each observed relation that may have a gap
    out departed jsonb,         -- {oid, table} for each relation that has left the outbox, or has become a partition of it
    out relations jsonb)        -- the observation to record
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    relations := still_captured || observed;
    is_intact := relations is not distinct from recorded and not observed @? '$.*.problem';
    if is_intact then
        suspects := '[]';
        departed := '[]';
        return;
    end if;

    -- The checkpoint only advances after a successful check, so a recorded relation is covered up to it. A resumed table is
    -- left out, because its gaps are already known.
    select coalesce(jsonb_agg(jsonb_build_object('relation', key::bigint, 'table', value -> 'table',
        'from', case when recorded ? key then checkpoint_xid else 0 end)), '[]')
    into suspects from jsonb_each(observed)
    where (value is distinct from recorded -> key or value ? 'problem')
        and value ->> 'root' not in (select r.value from jsonb_each_text(resumed) r);

    -- Only the mode 'stream' removes unlisted tables. The others keep them as they were recorded.
    if mode <> 'stream' and recorded is not null then
        select coalesce(jsonb_object_agg(key, value), '{}') || observed into relations from jsonb_each(recorded)
        where value ->> 'table' <> all (tables) and not observed ? (value ->> 'root');
    end if;

    select coalesce(jsonb_agg(jsonb_build_object('oid', key::bigint, 'table', value -> 'table')), '[]')
    into departed from jsonb_each(recorded)
    where not relations ? key or (value ->> 'root' = key and relations -> key ->> 'root' <> key);
end
$$;
comment on function postrider.compare_coverage is
    'Internal: compares two observations, and returns the relations that may have a gap. It reads only its arguments.';

-- A check finds a new gap for the four reasons that are numbered below. The loss of a slot, or of a polling relay's pending
-- events, is recorded by the code that notices it, and reaches the check as an open gap in baseline.gaps.
create or replace function postrider.find_gaps(relay record, baseline record, observed record, comparison record,
    out new_gaps jsonb,
    out new_former jsonb,       -- the departed relations, as entries of "former" in the record
    out followed_xid bigint)    -- with the WAL, the relay will still read their events from transactions below this ID
language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    followed_lsn pg_lsn := '0/0';
begin
    new_gaps := '[]';
    new_former := '[]';
    if not comparison.is_intact then
        -- 1. A relation is new, has changed or has a problem, and gap_cause cannot prove that harmless. Without a record, the
        -- observation is compared with itself, so that only a problem counts.
        with examined as materialized (
            select suspect, postrider.gap_cause((suspect ->> 'relation')::oid, observed.relations -> (suspect ->> 'relation'),
                coalesce(baseline.relations, observed.relations)) as cause
            from jsonb_array_elements(comparison.suspects) suspect)
        select coalesce(jsonb_agg(suspect || jsonb_build_object('cause', cause)), '[]')
        into new_gaps from examined where cause is not null;

        -- 2. A table is listed again, and may have been written while the relay did not read it.
        new_gaps := new_gaps || observed.resumed_gaps;

        -- 3. A relation has left the outbox, and had lost coverage before that. The slot may still hold its events, so the
        -- relay follows it up to the present position, which must be read before the relation is examined.
        if relay.source = 'wal' then
            -- In this order, every transaction below the ID has ended before the position.
            followed_xid := pg_snapshot_xmin(pg_current_snapshot())::text::bigint;
            followed_lsn := pg_current_wal_insert_lsn();
        end if;
        if comparison.departed <> '[]' then
            select jsonb_agg(d || jsonb_build_object('until', followed_lsn,
                'xid', pg_snapshot_xmax(pg_current_snapshot())::text::bigint) || case
                when comparison.relations ? (recorded ->> 'root') and recorded ->> 'root' <> d ->> 'oid'
                    and (relay.coverage -> 'finished' @> (d -> 'oid')) is not true
                then jsonb_build_object('attached', postrider.full_xid((recorded #>> '{links,-1,2}')::xid)) else '{}' end)
            into new_former
            from jsonb_array_elements(comparison.departed) d, jsonb_extract_path(baseline.relations, d ->> 'oid') recorded;
            new_gaps := new_gaps || postrider.departed_gaps(relay.slot, relay.publication,
                observed.tables || array(select value ->> 'table' from jsonb_each(observed.still_captured)),
                baseline.relations, comparison.relations, relay.checkpoint_xid);
        end if;

        if relay.source = 'polling' then
            new_gaps := postrider.as_polling_gaps(new_gaps, baseline.relations,
                next_xid => pg_snapshot_xmax(pg_current_snapshot())::text::bigint);
        end if;
    end if;

    -- 4. A gap of all tables is open, and a relation has left the outbox since it began. The relation gets a copy of that
    -- gap. If the gap has "at", the check that stored it has made the copies for the relations that had left by then.
    -- A dropped partition gets a copy only if it may have had rows of the gap. note_repaired_gaps reports those as lost.
    if baseline.gaps <> '[]' then
        select new_gaps || coalesce(jsonb_agg(g || jsonb_build_object('relation', f -> 'oid', 'table', f -> 'table')), '[]')
        into new_gaps from jsonb_array_elements(baseline.gaps) g,
            jsonb_array_elements(new_former || case when g ? 'at' then '[]' else baseline.former end) f
        where not g ? 'relation' and g -> 'from' <= f -> 'xid'
            and ((f ->> 'attached')::bigint <= (g ->> 'to')::bigint or exists (select from pg_class where oid = (f ->> 'oid')::oid));
    end if;
end
$$;
comment on function postrider.find_gaps is 'Internal: returns the new gaps that follow from a comparison of the coverage.';

-- New gaps are stored together with the record, and only if that is outdated. A lasting problem is therefore reported by
-- every check, but its gap is stored when the problem appears, and extended when it ends.
create or replace function postrider.coverage_outcome(relay record, baseline record, observed record, comparison record,
    findings record, mode text,
    out must_store boolean,
    out relations jsonb,        -- this and the following parameters are the new values for those of coverage_baseline
    out former jsonb,
    out life_cycles jsonb,
    out gaps jsonb)
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    must_store := false;
    relations := comparison.relations;
    former := baseline.former;
    life_cycles := observed.life_cycles;
    gaps := baseline.gaps || findings.new_gaps;
    if mode = 'read' or mode is null then
        return;
    end if;

    if relay.source = 'polling' and mode = 'record' and not comparison.is_intact then
        relations := relations || postrider.keep_leased_names(relay, baseline, observed);
    end if;
    -- The life cycles record which tables the relay stops reading, and which it resumes. Without a valid record, the comparison
    -- cannot tell whether a table has left.
    if comparison.departed <> '[]' or baseline.relations is null then
        life_cycles := postrider.mark_unread_tables(relay.slot, relay.publication, life_cycles,
            before => relay.coverage -> 'relations', after => relations, is_foreign => baseline.relations is null,
            checkpoint_xid => relay.checkpoint_xid, followed_xid => findings.followed_xid);
    end if;
    if observed.resumed <> '{}' then
        select life_cycles
            || jsonb_object_agg(key, (life_cycles -> key) - '{root, unread_from, existing_from, is_written}'::text[])
        into life_cycles from jsonb_object_keys(observed.resumed) key;
    end if;

    must_store := postrider.is_record_outdated(baseline, relations, life_cycles);
    if must_store then
        -- A former relation is forgotten once the checkpoint and the slot have passed it. One that leaves for the second time
        -- is followed up to the later position.
        select coalesce(jsonb_agg(f), '[]') || findings.new_former into former from jsonb_array_elements(baseline.former) f
        where not findings.new_former @> jsonb_build_array(jsonb_build_object('oid', f -> 'oid'))
            and ((f ->> 'xid')::bigint >= relay.checkpoint_xid or relay.source = 'wal' and not exists (
                select from pg_replication_slots s where s.slot_name = relay.slot and s.restart_lsn > (f ->> 'until')::pg_lsn));
    end if;
end
$$;
comment on function postrider.coverage_outcome is
    'Internal: returns the record and the gaps that result from a check, and whether they must be stored.';

-- A gap without "at" is not in gap_details yet. It comes from a replaced slot (recorded_gaps) or from a restore.
create or replace function postrider.is_record_outdated(baseline record, relations jsonb, life_cycles jsonb) returns boolean
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return relations is distinct from baseline.relations
        or life_cycles <> baseline.life_cycles
        or baseline.gaps @? '$[*] ? (!exists(@.at))';
end
$$;
comment on function postrider.is_record_outdated is
    'Internal: returns true if the record of the last check differs from the given state, or lacks the details of a gap.';

-- The caller must hold the lock on the slot's row.
create or replace function postrider.store_coverage(relay record, baseline record, findings record, outcome record)
returns jsonb language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    open_gaps jsonb;
begin
    if baseline.is_restored then
        update postrider.relay r set system_identifier = relay.this_cluster, confirmed_xid = null where r.slot = relay.slot;
        open_gaps := baseline.gaps;
    else
        -- Another session may have opened or closed a gap before the row was locked.
        open_gaps := postrider.recorded_gaps(relay.slot);
    end if;
    perform postrider.store_gaps(relay.slot, open_gaps || findings.new_gaps);
    update postrider.relay r
    set coverage = coalesce(r.coverage, '{}') || jsonb_build_object('cluster', relay.this_cluster, 'home', relay.this_home,
        'relations', outcome.relations, 'former', outcome.former, 'tables', outcome.life_cycles,
        'finished', postrider.finished_partitions(case when not relay.is_foreign then r.coverage end, outcome.relations,
            case when r.gap_from is null then r.confirmed_at end))
        -- This statement overwrites the only other evidence of a restore.
        || case when relay.is_foreign and r.gap_from is not null then '{"has_restored_gaps": true}'::jsonb else '{}' end
    where r.slot = relay.slot;
    return postrider.recorded_gaps(relay.slot);
end
$$;
comment on function postrider.store_coverage is
    'Internal: stores the record and the new gaps of a check, and returns all stored gaps.';

create or replace function postrider.report_coverage(relay record, baseline record, observed record, outcome record, mode text)
returns jsonb language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    gaps jsonb := outcome.gaps;
    growing_gaps jsonb := '[]';
begin
    -- A recovery copies the listed tables, and those that a gap names. A gap of all tables must therefore name the others.
    if gaps <> '[]' then
        select gaps || coalesce(jsonb_agg(g || jsonb_build_object('relation', e.key::bigint, 'table', e.value -> 'table')), '[]')
        into gaps from jsonb_array_elements(gaps) g, jsonb_each(outcome.relations) e
        where not g ? 'relation' and not observed.relations ? e.key and exists (select from pg_class where oid = e.key::oid);
    end if;

    if outcome.life_cycles @? '$.*.unread_from' then
        select coalesce(jsonb_agg(g), '[]') into growing_gaps
        from (select * from jsonb_each(outcome.life_cycles)
                where value ? 'unread_from' and value ->> 'state' <> 'removed' and not observed.resumed ? key offset 0) e,
            jsonb_array_elements(postrider.unread_gaps(e.key, e.value, (e.value ->> 'unread_from')::bigint)) g;
    end if;

    return jsonb_build_object(
        'source', relay.source,
        'recorded', baseline.relations is not null or mode <> 'read',
        'changed', mode = 'read'
            and postrider.is_record_outdated(baseline, observed.still_captured || observed.relations, observed.life_cycles),
        'former', outcome.former,
        'tables', (select coalesce(jsonb_object_agg(key, value), '{}') from jsonb_each(outcome.life_cycles)
            where value ->> 'state' <> 'active' or value ? 'unread_from' or key <> all (observed.tables)),
        'mapping', relay.coverage -> 'mapping',
        'is_failover_slot', relay.coverage -> 'is_failover_slot',
        'has_restored_gaps', gaps <> '[]' and (relay.is_foreign or relay.coverage ? 'has_restored_gaps') is true,
        'repaired', postrider.repaired_gaps(relay.coverage),
        'gaps', postrider.named_gaps(gaps),
        'growing_gaps', postrider.named_gaps(growing_gaps),
        'relations', (select coalesce(jsonb_agg(jsonb_build_object('oid', key::bigint, 'root', value ->> 'root' = key,
                'table', value -> 'table', 'name', key::oid::regclass::text, 'problem', value -> 'problem')), '[]')
            from jsonb_each(observed.relations)),
        'other_exclusions', case when observed.relations @? '$.*.problem'
            then postrider.other_exclusions(relay.publication, observed.relations) end,
        'children', (select coalesce(jsonb_agg(i.inhrelid::regclass::text order by i.inhrelid), '[]')
            from jsonb_object_keys(observed.relations) parent join pg_inherits i on i.inhparent = parent::oid
            where not observed.relations ? i.inhrelid::text and not i.inhdetachpending
                and not (select relispartition from pg_class where oid = i.inhrelid)));
end
$$;
comment on function postrider.report_coverage is 'Internal: builds the result of check_coverage.';

-- This function and the next are STABLE, so that they share the snapshot of the statement that builds the report.
create or replace function postrider.named_gaps(gaps jsonb) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    if gaps = '[]' then
        return gaps;
    end if;
    return (select jsonb_agg(g || jsonb_build_object('name',
            (select oid::regclass::text from pg_class where oid = (g ->> 'relation')::oid)))
        from jsonb_array_elements(gaps) g);
end
$$;
comment on function postrider.named_gaps is 'Internal: adds the current name of its relation to each gap.';

create or replace function postrider.other_exclusions(publication text, observed jsonb) returns jsonb
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return (
        select case when bool_or(ours) then coalesce(jsonb_agg(name order by name) filter (where not ours), '[]') end
        from (select r.prrelid::regclass::text, exists (select from jsonb_object_keys(observed) o
                where r.prrelid in (o::oid, pg_partition_root(o::oid)))
            from pg_publication_rel r join pg_publication p on p.oid = r.prpubid
            where p.pubname = publication and to_jsonb(r) -> 'prexcept' = 'true') e (name, ours));
end
$$;
comment on function postrider.other_exclusions is
    'Internal: if the publication''s EXCEPT list has an observed table, returns the other tables in that list.';

-- The parts of the check that only polling needs

-- A polling relay reads a table for as long as it has its trigger, even if it is no longer listed. The result includes such
-- a table only if the coverage of all its partitions is proven.
create or replace function postrider.observe_still_captured(relay record, baseline record, tables text[], listed_relations jsonb)
returns jsonb language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
    unlisted text[] := array(
        select distinct value ->> 'table' from jsonb_each(relay.coverage -> 'relations')
        where value ->> 'table' <> all (tables) and (baseline.is_restored or not listed_relations ? (value ->> 'root')));
begin
    if unlisted = '{}' then
        return '{}';
    end if;
    return (
        with examined as materialized (
            select key, value, case
                when listed_relations ? key or value ? 'problem' then false
                when baseline.is_restored or value = baseline.relations -> key then true
                else postrider.gap_cause(key::oid, value, baseline.relations) is null end as is_proven
            from jsonb_each(postrider.observe_source(relay.slot, null, unlisted, baseline.relations)))
        select coalesce(jsonb_object_agg(key, value), '{}') from examined
        where value -> 'root' not in (select value -> 'root' from examined where not is_proven));
end
$$;
comment on function postrider.observe_still_captured is
    'Internal: returns the observation of the recorded tables that are not listed, but still have intact triggers.';

-- Changing a trigger waits for the table's writers. They may have higher IDs than this transaction, so the gaps end at
-- "next_xid" instead of this transaction's ID.
create or replace function postrider.as_polling_gaps(gaps jsonb, recorded jsonb, next_xid bigint) returns jsonb
language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
    return (select coalesce(jsonb_agg(jsonb_build_object('to', next_xid) || case
            when g ->> 'cause' = 'publication_changed' or recorded ? (g ->> 'relation') then g || '{"cause": "trigger_changed"}'
            else g end), '[]')
        from jsonb_array_elements(gaps) g);
end
$$;
comment on function postrider.as_polling_gaps is 'Internal: gives new gaps the end and the cause that they have with polling.';

-- The relay with the lease finds a renamed table through its recorded name, so only that relay may change the name.
create or replace function postrider.keep_leased_names(relay record, baseline record, observed record) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    return (select coalesce(jsonb_object_agg(key, value || jsonb_build_object('table', root -> 'table')), '{}')
        from jsonb_each(observed.relations), jsonb_extract_path(baseline.relations, value ->> 'root') root
        where case when root -> 'root' = value -> 'root' and root ->> 'table' <> all (observed.tables)
            then postrider.polling_status(relay.slot) -> 'leased' = 'true' end);
end
$$;
comment on function postrider.keep_leased_names is
    'Internal: while a relay has the lease, returns the observation of the renamed tables under their recorded names.';

-- Stored positions and delivered rows

-- The value changes with the cluster, when the slot is recorded again, and with delivered_lsn. It is stored with each
-- position, so a change of this formula would invalidate them all.
create or replace function postrider.position_origin(slot_name text) returns text
language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    return (select concat_ws('/', system_identifier, extract(epoch from created_at), delivered_lsn)
        from postrider.relay where slot = slot_name);
end
$$;
comment on function postrider.position_origin is
    'Internal: returns a value that identifies the state of postrider.relay to which a stored position belongs.';

create or replace function postrider.stored_position(slot_name text) returns pg_lsn
language plpgsql stable security definer set search_path = pg_catalog, pg_temp set row_security = off
set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off
set jit = off as $$
begin
    return (select case when written_by = xmin and origin = postrider.position_origin(slot_name) then lsn end
        from postrider.acknowledgement where slot = slot_name order by lsn desc limit 1);
end
$$;
comment on function postrider.stored_position is
    'Internal: returns the stored position of a slot, or null if it has none from this server''s history.';

-- Any role that may update postrider.relay may call this function, so that roles which were set up for an earlier release
-- need no further grant.
create or replace function postrider.store_position(slot_name text, delivered pg_lsn) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp set row_security = off
set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set enable_sort = off
set jit = off as $$
begin
    if not has_table_privilege(coalesce(nullif(current_setting('role'), 'none'), session_user), 'postrider.relay', 'update') then
        raise insufficient_privilege using message = 'permission denied for table relay';
    end if;
    -- The first position also goes to delivered_lsn. One that is left in acknowledged_lsn would take precedence, and is removed.
    update postrider.relay set acknowledged_lsn = null, delivered_lsn = delivered - 1
    where slot = slot_name and (acknowledged_lsn is not null or postrider.stored_position(slot_name) is null);
    -- This is one statement, so that it cannot delete a higher position that it has not seen.
    with replaced as (
        delete from postrider.acknowledgement where slot = slot_name and lsn >= least(delivered,
            (select lsn from postrider.acknowledgement where slot = slot_name order by lsn desc limit 1))
        returning lsn, origin, written_by = xmin as is_own)
    insert into postrider.acknowledgement (slot, lsn, origin)
    select slot_name, greatest(delivered, (select max(r.lsn) from replaced r where r.is_own and r.origin = o.origin)), o.origin
    from postrider.position_origin(slot_name) o (origin);
    if not found then
        raise exception 'the statement had no effect; look for a rule or a trigger on postrider.acknowledgement';
    end if;
end
$$;
comment on function postrider.store_position is
    'Internal: stores a slot''s position, or the stored one again if that is higher.';

-- The result has a row for each relay and each table or partition that it reads. An outbox row may be deleted only if it is
-- below the ID of every relay. "held" says why the ID will not advance by itself. The caller may know that all transactions
-- below known_xid ended before known_lsn. A polling relay has its own copy of each row, so only its gaps hold rows back.
create or replace function postrider.delivered_below(own_slot text, own_tables text[] default null,
    known_xid bigint default null, known_lsn pg_lsn default null)
returns table (slot text, relation oid, below bigint, held text)
language plpgsql set search_path = pg_catalog, pg_temp set jit = off as $$
declare
    relay record;
    tables text[];
    coverage jsonb;
    current_timeline integer;
begin
    -- Some providers disable the WAL functions at lower levels.
    if coalesce(current_setting('effective_wal_level', true), current_setting('wal_level')) = 'logical' then
        current_timeline := ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer;
    end if;
    for relay in
        select r.slot, r.source, r.coverage -> 'relations' as relations, r.publication, r.coverage ->> 'cluster' = c.id as recorded,
            case when r.existing_sent < r.existing_rows then 'backfill' when s.slot_name is null then 'slot' end as held,
            case when r.existing_sent < r.existing_rows or r.system_identifier <> c.id then 0
                else greatest(0, r.confirmed_xid::text::bigint, postrider.full_xid(s.catalog_xmin),
                    case when s.confirmed_flush_lsn >= known_lsn then known_xid end) end as below
        from postrider.relay r cross join (select system_identifier::text from pg_control_system()) c (id)
        -- A slot's position counts only if it is not beyond what a relay has stored. Releases 0.2 and 0.3 store it in
        -- acknowledged_lsn. Release 0.1 stores nothing, so then the position counts only while the slot is being read.
        left join pg_replication_slots s on s.slot_name = r.slot and s.database = current_database()
            and s.wal_status <> 'lost' and r.timeline = current_timeline
            and coalesce(s.confirmed_flush_lsn <= coalesce(r.watermark,
                case when r.acknowledged_lsn = r.delivered_lsn + 1 then r.acknowledged_lsn end,
                case when r.source = 'wal' then postrider.stored_position(r.slot) end), s.active)
    loop
        tables := case when relay.slot = own_slot then own_tables end;
        if relay.source = 'polling' then
            tables := coalesce(tables, array(select distinct value ->> 'table' from jsonb_each(relay.relations)));
            relay.below := pg_snapshot_xmin(pg_current_snapshot())::text::bigint;
            relay.held := null;
        elsif tables is null and relay.recorded is not true then
            -- A relay of an earlier version may read any table of its publication.
            select coalesce(array_agg(format('%I.%I', schemaname, tablename)), own_tables, '{postrider.outbox}')
            into tables from pg_publication_tables where pubname = relay.publication;
        end if;
        coverage := postrider.check_coverage(relay.slot, tables);
        coverage := coverage || jsonb_build_object('gaps', (coverage -> 'gaps') || (coverage -> 'growing_gaps'));
        return query
            select relay.slot, t.oid, least(relay.below, min(g."from")),
                case when count(g."from") > 0 then 'gap' else relay.held end
            from (select r.oid from jsonb_to_recordset(coverage -> 'relations') r (oid oid)
                union select r.relation from jsonb_to_recordset(coverage -> 'gaps') r (relation oid)) t
            left join jsonb_to_recordset(coverage -> 'gaps') g (relation oid, "from" bigint)
                on g.relation is null or g.relation = t.oid
            where t.oid is not null group by t.oid;
    end loop;
end
$$;
comment on function postrider.delivered_below is
    'Internal: returns the transaction ID below which a relay has delivered or quarantined every row of a table.';

-- Privileges on the schema and on postrider.relay control access, even where EXECUTE is not granted by default.
grant execute on function postrider.full_xid, postrider.ended_below, postrider.observe_coverage, postrider.table_history, postrider.was_empty,
    postrider.was_empty_as_owner, postrider.gap_cause, postrider.recorded_gaps, postrider.store_gaps,
    postrider.observe_source, postrider.departed_gaps, postrider.check_coverage, postrider.delivered_below,
    postrider.is_published, postrider.was_repacked, postrider.untrusted_code, postrider.require_trusted_code,
    postrider.position_origin, postrider.stored_position, postrider.store_position, postrider.find_table,
    postrider.table_tree, postrider.was_written, postrider.unread_gaps, postrider.review_unread_tables,
    postrider.mark_unread_tables, postrider.coverage_baseline, postrider.observe_tables, postrider.has_active_reader,
    postrider.compare_coverage, postrider.find_gaps, postrider.coverage_outcome, postrider.is_record_outdated,
    postrider.store_coverage, postrider.report_coverage, postrider.named_gaps, postrider.other_exclusions,
    postrider.observe_still_captured, postrider.as_polling_gaps, postrider.keep_leased_names,
    postrider.known_deletions, postrider.repaired_gaps, postrider.was_truncated, postrider.note_repaired_gaps,
    postrider.review_deletions, postrider.excuse_deletions, postrider.finished_partitions to public;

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
