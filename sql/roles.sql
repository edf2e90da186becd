-- The roles of Postrider, to be run by an administrator in the application's database once
-- `postrider init` has created the schema; may be run again.
--
-- postrider_relay     what `postrider run` logs in as; give it a password:
--                       alter role postrider_relay password '...';
-- postrider_writer    for the applications:  grant postrider_writer to my_application;
-- postrider_operator  for people who look, and ask the relay:  grant postrider_operator to me;
--
-- If another database of the server already uses these roles, this one gets its own, such as postrider_relay_of_orders.

-- Every file has the same frame. It runs the statements atomically, gives way to the application when a table is busy,
-- and rolls back if nothing has changed, so that no lock remains. See "Changing the schema" in docs/development.md.
do $file$
declare
    -- Whoever runs this file, its new tables and functions go to the owner of the first of these functions that exists.
    owned_like constant text[] := '{}';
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

if not exists (select from pg_roles where rolname = 'postrider_relay') then
    step := 'role postrider_relay';
    do $$
    begin
        if to_regclass('postrider.poller') is not null then
            -- Polling needs only LOGIN.
            create user postrider_relay;
        elsif to_regrole('rds_replication') is not null and current_setting('is_superuser') = 'off' then
            -- Amazon RDS allows replication through this role instead of the attribute.
            create user postrider_relay in role rds_replication;
        else
            -- REPLICATION is an attribute and is not inherited, so the role that logs in must have it.
            create role postrider_relay login replication;
        end if;
    exception
        when duplicate_object or unique_violation then
            -- Another session has just created the role, but this session's catalog cache may still record it as missing.
            -- PostgreSQL refreshes the cache when it acquires a new lock, which the following call does.
            perform pg_relation_size('pg_auth_members');
    end
    $$;
end if;

if not exists (select from pg_roles where rolname = 'postrider_writer') then
    step := 'role postrider_writer';
    do $$
    begin
        create role postrider_writer nologin;
    exception
        when duplicate_object or unique_violation then
            -- Another session has just created the role, but this session's catalog cache may still record it as missing.
            -- PostgreSQL refreshes the cache when it acquires a new lock, which the following call does.
            perform pg_relation_size('pg_auth_members');
    end
    $$;
end if;

if not exists (select from pg_roles where rolname = 'postrider_operator') then
    step := 'role postrider_operator';
    do $$
    begin
        create role postrider_operator nologin;
    exception
        when duplicate_object or unique_violation then
            -- Another session has just created the role, but this session's catalog cache may still record it as missing.
            -- PostgreSQL refreshes the cache when it acquires a new lock, which the following call does.
            perform pg_relation_size('pg_auth_members');
    end
    $$;
end if;

grant usage on schema postrider to postrider_relay, postrider_writer, postrider_operator;

-- Not needed, but useful: with it the relay sees earlier that a link is dead in one direction only.
--   grant pg_read_all_stats to postrider_relay;

-- The events come through the slot, so only recover.auto needs to read the outbox itself.
grant select, insert, update, delete on postrider.relay to postrider_relay;
-- What was delivered, discarded or followed is deleted after quarantine.retention_days.
grant select, delete on postrider.command to postrider_relay;
grant select, insert, update, delete on postrider.quarantine to postrider_relay;
grant select, insert, update, delete on postrider.receipt to postrider_relay;
-- A new slot forgets the rows that an earlier one of its name was to send.
grant select, delete on postrider.existing to postrider_relay;
-- Only recover.auto needs this.
grant insert on postrider.existing to postrider_relay;

grant select on postrider.command, postrider.relay, postrider.quarantine, postrider.receipt to postrider_operator;
-- Operators can correct a quarantined message. They change its state only through postrider.decide.
grant update (exchange, routing_key, message_id, event_type, correlation_id, content_type, timestamp_s, headers, body, further)
    on postrider.quarantine to postrider_operator;
-- A message that is rebuilt from a corrected outbox row gets the hash of that row, so that the row is marked.
grant update (row_key) on postrider.quarantine to postrider_operator;
-- `postrider replay --id` records that it has sent a discarded event after all.
grant update (revived) on postrider.quarantine to postrider_operator;
-- A request that brings events along (`postrider replay`) is deleted as soon as it stands in the log.
grant insert, delete on postrider.command to postrider_operator;

-- Operators set consumers up. Whoever prunes records which of them hold it back.
grant select, insert, update, delete on postrider.consumer to postrider_operator;
grant select, insert, update on postrider.consumer to postrider_relay;

grant execute on function postrider.decide to postrider_operator;
-- `postrider erase` also needs DELETE on the outbox.
grant execute on function postrider.erase to postrider_operator;
grant execute on function postrider.erase_unstored to postrider_operator;
grant execute on function postrider.cancel_stored to postrider_operator;

-- Applications and operators cancel scheduled events. The relay deletes the cancellations that are no longer needed.
grant insert on postrider.cancellation to postrider_writer, postrider_operator;
-- schema.sql grants this to PUBLIC, but a restore without privileges loses that.
grant select on postrider.cancellation to postrider_relay, postrider_writer, postrider_operator;
grant execute on function postrider.cancel(anycompatible), postrider.cancel(text, text, text), postrider.replace_timer
    to postrider_writer, postrider_operator;
grant delete on postrider.cancellation to postrider_relay;
grant select, insert, update on postrider.timer to postrider_writer, postrider_operator;
-- The relay deletes finished timers. It needs UPDATE to skip the rows that an application has locked.
grant select, update, delete on postrider.timer to postrider_relay;

-- An outbox table of another name has rights of its own to grant.
if to_regclass('postrider.outbox') is not null then
    -- A row that was written may be deleted at once; an update is no event.
    grant select, insert, delete on postrider.outbox to postrider_writer;
    grant select, delete on postrider.outbox to postrider_operator;
    -- recover.auto copies missed rows from the outbox to postrider.existing.
    grant select on postrider.outbox to postrider_relay;
end if;
if to_regclass('postrider.poller') is not null then
    grant select, update on postrider.poller to postrider_relay;
    -- Only recover.auto needs INSERT.
    grant select, delete, insert on postrider.captured to postrider_relay;
    -- polling.sql grants this to PUBLIC, but a restore without privileges loses that.
    grant select on postrider.captured_seq_seq to postrider_relay;
end if;
if to_regproc('postrider.emit') is not null then
    -- Everybody may, unless the database's default privileges say otherwise.
    grant execute on function postrider.emit to postrider_writer;
end if;
if to_regproc('postrider.schedule') is not null then
    grant execute on function postrider.schedule to postrider_writer;
end if;

-- The statements end here.
    -- The choice of roles begins here.
    -- Roles belong to the whole server. If another database uses a role that is named above, its privileges move to a role
    -- of this database before anyone can see them. A role that had USAGE on the schema before this run keeps them.
    declare
        standard_roles constant text[] := '{postrider_relay, postrider_writer, postrider_operator}';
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
