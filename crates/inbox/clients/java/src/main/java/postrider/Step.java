package postrider;

/**
 * What the runner does next with a message.
 *
 * @param cause the result that has led to this step, or {@link Result#NONE}
 * @param reason the reason that is stored with the message, or null
 * @param pauseMillis the time before the action, without jitter
 * @param problem why the loop is not ready meanwhile, or null
 * @param outcome what the application is told now, or null
 */
record Step(Action action, Result cause, String reason, long pauseMillis, String problem, String outcome) {
    /** Waiting is followed by an attempt. */
    enum Action { ACKNOWLEDGE, WAIT, STORE }

    static Step acknowledge() {
        return new Step(Action.ACKNOWLEDGE, Result.NONE, null, 0, null, null);
    }

    static Step waitFor(long millis) {
        return new Step(Action.WAIT, Result.NONE, null, millis, null, null);
    }

    static Step store() {
        return store(Result.NONE, null);
    }

    static Step store(Result cause, String reason) {
        return new Step(Action.STORE, cause, reason, 0, null, null);
    }

    Step reporting(String newOutcome) {
        return reporting(newOutcome, cause);
    }

    Step reporting(String newOutcome, Result newCause) {
        return new Step(action, newCause, reason, pauseMillis, problem, newOutcome);
    }

    Step repeat(long millis, String newProblem) {
        return new Step(action, cause, reason, millis, newProblem, null);
    }
}
