-- Coverage: the proof that every row of an outbox table was also written to the replication stream.
-- `postrider init` installs these functions after schema.sql. They are internal to Postrider.
--
-- The rule: any period in which coverage cannot be proven is a recorded gap.
--
-- A row reaches the stream through a chain of catalog rows: the publication, the table's membership in it, and the
-- attachment of each partition. This file calls them links. PostgreSQL writes a new version of a catalog row for every
-- change, so a link with an unchanged xmin was in place the whole time, and a change is visible even after it was undone.
--
-- postrider.relay.coverage holds the links of each table and partition as they were last checked. The columns gap_from
-- and gap_to span all gaps of a slot, and gap_details lists them. The rule is written in SQL because
-- drop_outbox_partition has to apply it without the relay.

-- Extends the 32-bit ID of a finished transaction to 64 bits. The result can be too high for a row that was frozen more
-- than 2^32 transactions ago, which errs on the side of keeping the row.
create or replace function postrider.full_xid(id xid) returns bigint
language sql stable set search_path = pg_catalog, pg_temp as $$
    select case when low < 3 then 0 else next - ((next - low) & 4294967295) end
    from (select id::text::bigint, pg_snapshot_xmax(pg_current_snapshot())::text::bigint) x (low, next)
$$;

-- Describes each outbox table and partition, keyed by OID. A name that no longer exists is resolved through the
-- recorded OID, so that a renamed table is still found. Reads only catalogs and does not wait for table locks.
create or replace function postrider.observe_coverage(publication text, tables text[], recorded jsonb) returns jsonb
language plpgsql stable
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set jit = off as $$
declare
    schemas jsonb := '{}';
begin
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
                select c.oid from pg_class c join pg_namespace n on n.oid = c.relnamespace
                where n.nspname = (parse_ident(t.name))[1]::name and c.relname = (parse_ident(t.name))[2]::name
                    and c.relkind in ('r', 'p') limit 1) named on true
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
            order by a.root, case when pub.pubviaroot then -a.depth else a.depth end),
        tree (root, name, relation, links, problem) as (
            select r.root, r.name, r.root,
                coalesce(jsonb_build_array(pub.link) || m.links, '[]'),
                case when m.root is null or m.narrowed or not pub.pubinsert then 'unpublished'
                    when pub.pubviaroot and m.depth > 0 then 'ancestor'
                    when not pub.pubviaroot and (select relkind = 'p' from pg_class where oid = r.root)
                        then 'unpublished' end
            from roots r left join memberships m using (root) left join pub on true
            where not exists (
                select from ancestors a join roots o on o.root = a.relation where a.root = r.root and a.depth > 0)
            union all
            select t.root, t.name, i.inhrelid,
                t.links || jsonb_build_array(jsonb_build_array('partition', i.inhrelid, i.xmin)), t.problem
            from tree t join pg_inherits i on i.inhparent = t.relation and not i.inhdetachpending
            where (select relispartition from pg_class where oid = i.inhrelid))
        select coalesce(jsonb_object_agg(t.relation, jsonb_strip_nulls(jsonb_build_object(
            'table', t.name, 'root', t.root, 'links', t.links,
            -- A rewrite by ALTER TABLE replaces the TOAST table, while VACUUM FULL and TRUNCATE keep its OID.
            'storage', coalesce(nullif(c.reltoastrelid, 0), c.relfilenode),
            'problem', coalesce(t.problem, case when c.relkind = 'f' then 'foreign'
                when c.relkind = 'r' and c.relpersistence <> 'p' then 'unlogged' end)))), '{}')
        from tree t, lateral (select * from pg_class where oid = t.relation limit 1) c);
end
$$;

-- Observes the tables for either source. A polling relay has no publication, and its links are triggers (polling.sql).
create or replace function postrider.observe_source(slot_name text, publication text, tables text[], recorded jsonb)
returns jsonb language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
    if publication is null then
        return postrider.observe_capture(slot_name, tables, recorded);
    end if;
    return postrider.observe_coverage(publication, tables, recorded);
end
$$;

-- Returns the transaction that created a table, and the transaction and command that created its current storage. They
-- are read from the catalog rows of a system column, which no later DDL changes.
create or replace function postrider.table_history(relation oid,
    out created bigint, out stored bigint, out stored_command bigint)
language sql stable set search_path = pg_catalog, pg_temp as $$
    select postrider.full_xid(a.xmin),
        postrider.full_xid(coalesce(t.xmin, case when c.relfilenode = c.oid then a.xmin else c.xmin end)),
        case when coalesce(t.xmax, a.xmax) = '0' then coalesce(t.cmin, a.cmin)::text::bigint else 0 end
    from pg_class c join pg_attribute a on a.attrelid = c.oid and a.attnum = -1
    left join pg_attribute t on t.attrelid = c.reltoastrelid and t.attnum = -1
    where c.oid = relation
$$;

-- Returns true if the table provably had no rows when the link was created.
create or replace function postrider.was_empty(relation oid, link jsonb) returns boolean
language plpgsql
set search_path = pg_catalog, pg_temp set row_security = off set synchronize_seqscans = off as $$
declare
    linked bigint := postrider.full_xid((link ->> 2)::xid);
    command bigint;
    history record := postrider.table_history(relation);
    original boolean := pg_relation_filenode(relation) = relation;
    empty boolean;
begin
    -- Find the command that created the link. A rolled-back change overwrites cmin; then assume the last command.
    select coalesce(max(l.cmin::text::bigint), 4294967295) into command from (
        select xmin, xmax, cmin from pg_inherits where inhrelid = (link ->> 1)::oid and link ->> 0 = 'partition'
        union all select xmin, xmax, cmin from pg_publication_rel where oid = (link ->> 1)::oid
        union all select xmin, xmax, cmin from pg_type where oid = (link ->> 1)::oid) l
    where l.xmin = (link ->> 2)::xid and l.xmax = '0';
    -- Command numbers are not in the WAL, so they are all 0 after a crash or a promotion.
    if history.created = linked and history.stored_command = 0 then
        command := 4294967295;
    end if;
    -- A rewrite or an UPDATE gives rows a new xmin, which hides when they were inserted.
    if history.stored > greatest(linked, history.created) then
        return false;
    elsif history.created > linked or (history.created = linked and original and history.stored_command >= command) then
        return true;
    elsif pg_stat_get_tuples_updated(relation) > 0 then
        return false;
    -- If ATTACH PARTITION was not the first write of its transaction, a later transaction may have inserted before it.
    elsif link ->> 0 = 'partition' and history.created <> linked and command > 0 then
        return false;
    end if;
    -- Earlier rows are at the start of the table, so the scan can be bounded. The last case finds a row that the
    -- creating transaction inserted under a savepoint.
    execute format($scan$
        select not exists (
            select from (select ctid, x.next - ((x.next - xmin::text::bigint) & 4294967295) as inserted,
                cmin::text::bigint as command
                from only %s, (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) x (next) limit 100000) t
            where case when inserted = $1 then command < $2 or not $5
                when inserted < $1 then not $3
                else $3 and ctid = '(0,1)' and inserted <= $1 + 64 and command > $4 and command < $2 end)$scan$,
        relation::regclass)
    into empty using linked, command, history.created = linked, history.stored_command, original;
    return empty;
exception when insufficient_privilege then
    return false;
end
$$;

-- The same for the relay, which has no privilege on outbox tables. It reads no user column. It refuses the caller's own
-- tables, because planning a query can run functions that the table's owner controls.
create or replace function postrider.was_empty_as_owner(relation oid, link jsonb) returns boolean
language sql security definer set search_path = pg_catalog, pg_temp as $$
    select case when c.relkind = 'r' and has_table_privilege(session_user, 'postrider.relay', 'select')
        and not pg_has_role(session_user, c.relowner, 'member') then postrider.was_empty(relation, link) else false end
    from pg_class c where c.oid = relation
$$;

-- Compares one observed table or partition with the record. Returns why its coverage is not proven, or null if it is.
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
    elsif before -> 'links' = links then
        -- SET UNLOGGED followed by SET LOGGED leaves only a rewrite behind. PostgreSQL refuses it for a table that the
        -- publication lists directly, and a rewrite that changed a column has another explanation.
        return case when before -> 'storage' <> observed -> 'storage'
            and not exists (select from pg_publication_rel where oid = (links -> -1 ->> 1)::oid and prrelid = relation)
            and not exists (select from pg_attribute a, postrider.table_history(relation) h
                where a.attrelid = relation and a.attnum > 0 and postrider.full_xid(a.xmin) = h.stored)
            then 'not_logged' end;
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

-- Returns the gaps of replaced tables and detached partitions, which may have lost coverage before they left the outbox.
-- They are observed under their current names. "remaining" describes the relations that are still part of the outbox.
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

-- Returns the recorded gaps of a slot. A gap without "relation" concerns all tables. Replacing a slot only widens
-- gap_from and gap_to, as in earlier versions, and that is read as such a gap.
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

-- Replaces the gaps of a slot, merging those with the same table and cause. A gap without an end ends now. "copied"
-- marks a gap whose rows are in postrider.existing. The caller must hold the lock on the slot's row.
create or replace function postrider.store_gaps(slot_name text, gaps jsonb) returns void
language sql set search_path = pg_catalog, pg_temp as $$
    update postrider.relay set (gap_from, gap_to, gap_details) = (
        select min(m."from")::text::xid8, max(m."to")::text::xid8, jsonb_agg(jsonb_strip_nulls(to_jsonb(m)))
        from (
            select g.relation, g."table", g.cause, min(g."from") as "from",
                max(coalesce(g."to", pg_current_xact_id()::text::bigint)) as "to",
                max(coalesce(g.at, clock_timestamp())) as at, bool_and(g.copied is true) as copied
            from jsonb_to_recordset(gaps)
                g (relation bigint, "table" text, cause text, "from" bigint, "to" bigint, at timestamptz, copied boolean)
            group by 1, 2, 3 order by 1, 2, 3) m)
    where slot = slot_name
$$;

-- Checks the coverage of a slot's outbox tables, by default the recorded ones, and returns all gaps. The modes are:
--   'read'    changes nothing;
--   'record'  stores the result, and leaves recorded tables that are not in the list as they are;
--   'stream'  also removes those tables. Only the session that holds the slot knows which tables are being read.
create or replace function postrider.check_coverage(slot_name text, tables text[] default null, mode text default 'read',
    publication_name text default null)
returns jsonb language plpgsql
set search_path = pg_catalog, pg_temp set plan_cache_mode = force_generic_plan set jit = off as $$
declare
    this_cluster text := (select system_identifier::text from pg_control_system());
    relay record;
    recorded jsonb;
    observed jsonb;
    updated jsonb;
    former jsonb := '[]';
    gaps jsonb;
    new_gaps jsonb := '[]';
    departed jsonb := '[]';
    home jsonb := to_jsonb('postrider.relay'::regclass::oid);
    restored boolean := false;
    wal_end pg_lsn := '0/0';
begin
    select coalesce(publication_name, (select pubname::text from pg_publication where oid = publication_oid::oid), publication)
            as publication,
        source, coverage, coalesce(confirmed_xid::text::bigint, 0) as checkpoint, postrider.recorded_gaps(slot) as gaps
    into relay from postrider.relay where slot = slot_name;
    if not found then
        return null;
    end if;
    gaps := relay.gaps;
    if relay.source = 'polling' then
        relay.publication := null;
        -- Triggers and pending events survive a dump and restore. Recorded OIDs and transaction IDs do not.
        restored := (relay.coverage ->> 'cluster' <> this_cluster or relay.coverage -> 'home' <> home) is true;
    end if;
    if restored then
        gaps := case when gaps = '[]' then gaps else '[{"cause": "trigger_changed", "from": 0}]' end;
    elsif relay.coverage ->> 'cluster' = this_cluster then
        recorded := relay.coverage -> 'relations';
        former := relay.coverage -> 'former';
    end if;
    tables := coalesce(tables, array(select distinct value ->> 'table' from jsonb_each(recorded)));
    observed := postrider.observe_source(slot_name, relay.publication, tables, recorded);
    updated := observed;
    if observed is distinct from recorded or observed @? '$.*.problem' then
        -- The checkpoint only advances after a successful check, so coverage is proven up to it.
        with compared as materialized (
            select key, value, postrider.gap_cause(key::oid, value, coalesce(recorded, observed)) as cause
            from jsonb_each(observed) where value is distinct from recorded -> key or value ? 'problem')
        select coalesce(jsonb_agg(jsonb_build_object('relation', key::bigint, 'table', value -> 'table', 'cause', cause,
            'from', case when recorded ? key then relay.checkpoint else 0 end)), '[]')
        into new_gaps from compared where cause is not null;
        if mode <> 'stream' then
            select coalesce(jsonb_object_agg(key, value), '{}') || observed into updated from jsonb_each(recorded)
            where value ->> 'table' <> all (tables) and not observed ? (value ->> 'root');
        end if;
        -- The slot may still hold events of a table or partition that has left the outbox.
        if relay.source = 'wal' then
            wal_end := pg_current_wal_insert_lsn();
        end if;
        select coalesce(jsonb_agg(jsonb_build_object('oid', key::bigint, 'table', value -> 'table',
            'until', wal_end, 'xid', pg_snapshot_xmax(pg_current_snapshot())::text::bigint)), '[]')
        into departed from jsonb_each(recorded)
        where not updated ? key or (value ->> 'root' = key and updated -> key ->> 'root' <> key);
        if departed <> '[]' then
            new_gaps := new_gaps
                || postrider.departed_gaps(slot_name, relay.publication, tables, recorded, updated, relay.checkpoint);
        end if;
        if relay.source = 'polling' then
            -- Changing a trigger waits for the table's writers. They may have higher IDs than this transaction.
            select coalesce(jsonb_agg(jsonb_build_object('to', pg_snapshot_xmax(pg_current_snapshot())::text::bigint)
                || case when g ->> 'cause' = 'publication_changed' or recorded ? (g ->> 'relation')
                then g || '{"cause": "trigger_changed"}' else g end), '[]')
            into new_gaps from jsonb_array_elements(new_gaps) g;
        end if;
    end if;
    -- A gap of all tables includes those that have left the outbox since it began.
    if gaps <> '[]' then
        select new_gaps || coalesce(jsonb_agg(g || jsonb_build_object('relation', f -> 'oid', 'table', f -> 'table')), '[]')
        into new_gaps from jsonb_array_elements(gaps) g,
            jsonb_array_elements(departed || case when g ? 'at' then '[]' else former end) f
        where not g ? 'relation' and g -> 'from' <= f -> 'xid' and exists (select from pg_class where oid = (f ->> 'oid')::oid);
    end if;
    if mode <> 'read' and (updated is distinct from recorded or gaps @? '$[*] ? (!exists(@.at))') then
        select coalesce(jsonb_agg(f), '[]') || departed into former from jsonb_array_elements(former) f
        where (f ->> 'xid')::bigint >= relay.checkpoint or relay.source = 'wal' and not exists (select from pg_replication_slots s
            where s.slot_name = check_coverage.slot_name and s.restart_lsn > (f ->> 'until')::pg_lsn);
        -- This assigns the transaction ID that ends the new gaps, so it must come after the observation.
        update postrider.relay r set coverage = r.coverage
        where r.slot = slot_name and r.coverage is not distinct from relay.coverage;
        if not found then
            raise serialization_failure using message = 'another session recorded the coverage at the same time';
        end if;
        if restored then
            update postrider.relay set system_identifier = this_cluster, confirmed_xid = null where slot = slot_name;
        else
            gaps := postrider.recorded_gaps(slot_name);
        end if;
        perform postrider.store_gaps(slot_name, gaps || new_gaps);
        update postrider.relay
        set coverage = jsonb_build_object('cluster', this_cluster, 'home', home, 'relations', updated, 'former', former)
        where slot = slot_name;
        gaps := postrider.recorded_gaps(slot_name);
    else
        gaps := gaps || new_gaps;
    end if;
    return jsonb_build_object(
        'source', relay.source,
        'recorded', recorded is not null or mode <> 'read',
        'changed', mode = 'read' and (observed is distinct from recorded or relay.gaps @? '$[*] ? (!exists(@.at))'),
        'former', former,
        'gaps', (select coalesce(jsonb_agg(g || jsonb_build_object('name',
                (select oid::regclass::text from pg_class where oid = (g ->> 'relation')::oid))), '[]')
            from jsonb_array_elements(gaps) g),
        'relations', (select coalesce(jsonb_agg(jsonb_build_object('oid', key::bigint, 'root', value ->> 'root' = key,
                'table', value -> 'table', 'name', key::oid::regclass::text, 'problem', value -> 'problem')), '[]')
            from jsonb_each(observed)),
        'children', (select coalesce(jsonb_agg(i.inhrelid::regclass::text order by i.inhrelid), '[]')
            from jsonb_object_keys(observed) parent join pg_inherits i on i.inhparent = parent::oid
            where not observed ? i.inhrelid::text and not i.inhdetachpending
                and not (select relispartition from pg_class where oid = i.inhrelid)));
end
$$;

-- For each relay and each table or partition that it reads, returns the transaction ID below which the relay has
-- delivered or quarantined every row. A row may be deleted only if that holds for all relays. "held" says why the ID
-- will not advance by itself. The caller may know that all transactions below known_xid ended before known_lsn.
-- A polling relay has its own copy of each row, so only its gaps hold rows back.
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
    if current_setting('wal_level') = 'logical' then
        current_timeline := ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer;
    end if;
    for relay in
        select r.slot, r.source, r.coverage -> 'relations' as relations, r.publication, r.coverage ->> 'cluster' = c.id as recorded,
            case when r.existing_sent < r.existing_rows then 'backfill' when s.slot_name is null then 'slot' end as held,
            case when r.existing_sent < r.existing_rows or r.system_identifier <> c.id then 0
                else greatest(0, r.confirmed_xid::text::bigint, postrider.full_xid(s.catalog_xmin),
                    case when s.confirmed_flush_lsn >= known_lsn then known_xid end) end as below
        from postrider.relay r cross join (select system_identifier::text from pg_control_system()) c (id)
        -- A slot's position counts only while a relay streams from it, or while it is where the last relay left it.
        left join pg_replication_slots s on s.slot_name = r.slot and s.database = current_database()
            and s.wal_status <> 'lost' and coalesce(s.confirmed_flush_lsn <= r.watermark, s.active)
            and r.timeline = current_timeline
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

-- Privileges on the schema and on postrider.relay control access, even where EXECUTE is not granted by default.
grant execute on function postrider.full_xid, postrider.observe_coverage, postrider.table_history, postrider.was_empty,
    postrider.was_empty_as_owner, postrider.gap_cause, postrider.recorded_gaps, postrider.store_gaps,
    postrider.observe_source, postrider.departed_gaps, postrider.check_coverage, postrider.delivered_below to public;
