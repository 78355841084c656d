package example.wharf.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Submits a job for a {@link WharfListener} method on a schedule, once for the whole cluster. The method takes no payload.
 * Set either {@link #cron} or {@link #every}. The attributes can have property placeholders.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface Recurring {
    /**
     * Spring's six fields, such as {@code 0 30 9 * * MON-FRI}, a macro such as {@code @daily}, or the five fields of crontab.
     * The second must be 0. As in {@code @Scheduled}, {@code -} turns the schedule off.
     */
    String cron() default "";

    /** The time zone of {@link #cron}. The default is UTC and not that of the JVM, which can differ between workers. */
    String zone() default "UTC";

    /** An interval of at least a second, such as {@code 30s} or {@code PT5M}. */
    String every() default "";

    /** Submits an occurrence even while an earlier one is unfinished. By default it is skipped. */
    boolean allowOverlap() default false;
}
