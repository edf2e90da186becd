-- Describes the schema postrider, its relations and its functions, each as a JSON object. It needs no privileges.
with schema as (
    select oid, nspname, nspacl, nspowner from pg_namespace where nspname = 'postrider'
), objects (name, acl, relation, function) as (
    select nspname, coalesce(nspacl, acldefault('n', nspowner)), null::oid, null::json from schema
    union all
    select relname, coalesce(relacl, acldefault('r', relowner)), oid, null
    from pg_class where relnamespace = (select oid from schema)
    union all
    select proname, coalesce(proacl, acldefault('f', proowner)), null, json_build_object(
        'arguments', pronargs,
        'owner', proowner::regrole::text,
        'may_alter', pg_has_role(proowner, 'usage'),
        'is_public', has_function_privilege('public', oid, 'execute'),
        'comment', obj_description(oid, 'pg_proc'),
        'definition', json_build_object(
            'body', prosrc,
            'is_definer', prosecdef,
            'settings', array(select lower(split_part(setting, '=', 1)) from unnest(proconfig) setting),
            'default_calls', array(
                select call[1] from regexp_matches(pg_get_function_arguments(oid), '([a-z0-9_.]+)[(][)]', 'g') call)))
    from pg_proc where pronamespace = (select oid from schema)
)
select json_build_object('name', name, 'function', function, 'privileges', array(
    select json_build_object('action', lower(privilege_type), 'column', attname, 'role', coalesce(rolname, 'public'))
    from (select attname, attacl from pg_attribute where attrelid = relation and attnum > 0 union all select null, acl) acls
    cross join aclexplode(attacl) left join pg_roles r on r.oid = grantee
    where grantee = 0 or starts_with(rolname, 'postrider')))::text as object
from objects
