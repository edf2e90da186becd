-- Adds the note $4 to the completed row of the message $3 from the source $2 for the consumer $1. A row without a hash needs
-- no note, because it already stands for any content.
update postrider.inbox set last_error = case when content_sha256 is null then last_error else $4 end
where consumer = $1 and source = $2 and message_id = $3 and status = 'completed'
returning 1
