package example.wharf.spring;

import example.wharf.JobContext;
import example.wharf.JobKind;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a bean's method the handler of a queue. It takes the payload, a {@link JobContext}, both or neither, and what it
 * returns is the job's result. The payload is decoded as the type of its parameter. The method is called through the bean's
 * proxy, so {@code @Transactional} applies.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target({ElementType.METHOD, ElementType.ANNOTATION_TYPE})
public @interface WharfListener {
    /** The queue's name. It can have property placeholders. */
    String queue();

    /**
     * The kind of the jobs. Default: the {@link JobKind} of the payload's class, or the method's name if it is
     * {@link Recurring}. Without a kind, the method gets only the jobs that have none. With {@code "*"}, it gets
     * those that no other listener of the queue matches.
     */
    String kind() default "";

    /**
     * How many jobs of the queue run at once in this process. All listeners of a queue share that limit. Default:
     * {@code wharf.worker.concurrency}.
     */
    int concurrency() default 0;

    /** Like {@link #concurrency}, as text with property placeholders. */
    String concurrencyString() default "";

    /**
     * The number of attempts, for the jobs that were submitted without their own. Default: the queue's. Like the attributes
     * below, it can have property placeholders.
     */
    String maxAttempts() default "";

    /** The delay before the second attempt, such as {@code 10s}, which then doubles. Default: the queue's backoff. */
    String backoff() default "";

    /** The longest delay of {@link #backoff}. Default: 5 minutes, or the first delay if that is longer. */
    String maxBackoff() default "";

    /** The time after which the method is interrupted, such as {@code 5m}. Default: {@code wharf.worker.job-timeout}. */
    String timeout() default "";
}
