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
}
