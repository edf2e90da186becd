-- Lists the first 50 consumers, with one look-up in the primary key for each.
with recursive consumers (name) as (
    (select consumer from postrider.inbox order by consumer limit 1)
    union all
    select following.consumer from consumers, lateral (
        select consumer from postrider.inbox where consumer > name order by consumer limit 1) following)
select name from consumers limit 50
