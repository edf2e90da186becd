package inbox

import "context"

// setBaseline makes a message the next one of an aggregate that has no sequence number yet. A claim that is rolled
// back takes its baseline with it. Without this call, the next message would set the baseline, and this one would be
// stale when it comes again.
func (a *attempts[T]) setBaseline(ctx context.Context, j *job) error {
	if j.hasBaseline || a.inbox.StartAtOne {
		return nil
	}
	aggregate, seq, _ := a.inbox.position(j.message.Message, false)
	if seq == nil {
		return nil
	}
	const query = "select postrider.inbox_set_baseline($1, $2, $3, $4::text::bigint, $5)::text"
	_, err := a.fetch(ctx, query, a.inbox.Consumer, j.message.usableID(), aggregate, seq, a.inbox.Source)
	if isUnrepresentable(err) {
		_, err = a.fetch(ctx, query, a.inbox.Consumer, nil, aggregate, seq, a.inbox.Source)
	}
	if j.hasBaseline = err == nil || isUnrepresentable(err) || a.isMissing("inbox_set_baseline", err); j.hasBaseline {
		return nil
	}
	return err
}

// mayPark returns whether a rejected message can leave the consumer. If not, the job has the time of its next try.
func (a *attempts[T]) mayPark(ctx context.Context, j *job) bool {
	if j.rejection.Reason == "early" || j.rejection.Reason == "mismatch" {
		return true
	}
	defer a.watch(ctx)()
	err := a.setBaseline(ctx, j)
	if err != nil && ctx.Err() == nil {
		a.afterOutage(j, err)
	}
	return err == nil
}
