-- Returns a row if the slot $1 has stored an event of the replay $2 that is spilled, retrying or due.
select from postrider.quarantine
where slot = $1 and replay_id = $2::bigint
  and (state = 'waiting' or state = 'released' or state = 'scheduled' and due_at <= now())
limit 1
