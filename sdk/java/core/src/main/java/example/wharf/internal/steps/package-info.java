/**
 * Runs the durable steps of one delivery, one call at a time (ADR 0037 and ADR 0040).
 *
 * <p>The handler runs from the top on every delivery. A call whose outcome is recorded returns that. Otherwise it runs its
 * function and commits the result, or unwinds the handler to suspend the job. A failure that the handler has caught
 * becomes final before its next call does anything, so that a replay takes the same branch.
 */
package example.wharf.internal.steps;
