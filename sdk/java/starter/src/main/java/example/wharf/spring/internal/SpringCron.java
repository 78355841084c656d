package example.wharf.spring.internal;

import java.time.LocalDateTime;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.stream.IntStream;
import org.springframework.scheduling.support.CronExpression;
import org.springframework.util.StringUtils;

/**
 * Translates Spring's cron expressions to the five fields of crontab, which the cluster evaluates.
 *
 * <p>The two dialects read steps and days of the week differently. So Spring's own parser decides which values a field
 * matches, and the result lists them.
 */
final class SpringCron {
    private static final int CRONTAB_FIELDS = 5;
    /** A Sunday in a month of 31 days. */
    private static final LocalDateTime START = LocalDateTime.of(2023, 1, 1, 0, 0);

    /** Spring's fields in their order, with a time that has each value. */
    private enum Field {
        SECOND(0, 59),
        MINUTE(0, 59),
        HOUR(0, 23),
        DAY(1, 31),
        MONTH(1, 12),
        WEEKDAY(0, 6);

        final int first;
        final int last;

        Field(int first, int last) {
            this.first = first;
            this.last = last;
        }

        LocalDateTime time(int value) {
            return switch (this) {
                case SECOND -> START.withSecond(value);
                case MINUTE -> START.withMinute(value);
                case HOUR -> START.withHour(value);
                case DAY -> START.withDayOfMonth(value);
                case MONTH -> START.withMonth(value);
                case WEEKDAY -> START.plusDays(value);
            };
        }
    }

    private SpringCron() {}

    /** Spring accepts a date such as February 31, which teams use to turn a schedule off. The cluster would refuse it. */
    static boolean neverFires(String expression) {
        return CronExpression.isValidExpression(expression)
                && CronExpression.parse(expression).next(START) == null;
    }

    static String toCrontab(String expression) {
        String[] fields = StringUtils.tokenizeToStringArray(expression, " \t");
        if (fields.length == CRONTAB_FIELDS) {
            return expression;
        }
        CronExpression.parse(expression);
        if (fields.length == 1) {
            return expression.toLowerCase(Locale.ROOT); // The macros are the same.
        }
        if (fields[3].matches("(?i).*[LW].*") || fields[5].matches("(?i).*[L#].*")) {
            throw unsupported(
                    expression,
                    "the cluster's schedules have no L, W or #; run the job daily, and check the date in it");
        }
        List<String> translated = new ArrayList<>();
        for (Field field : Field.values()) {
            translated.add(translate(field, fields, translated.size()));
        }
        if (!translated.get(0).equals("0")) {
            throw unsupported(
                    expression, "the cluster's cron schedules run at second 0; for a shorter interval, set `every`");
        }
        if (!translated.get(3).equals("*") && !translated.get(5).equals("*")) {
            throw unsupported(
                    expression,
                    "Spring needs both the day of the month and the day of the week to match, but the cluster either;"
                            + " keep one of them, and check the other in the job");
        }
        return String.join(" ", translated.subList(1, translated.size()));
    }

    private static String translate(Field field, String[] fields, int position) {
        // For these, the leading star also means that the schedule follows the wall clock when daylight saving changes.
        if ((field == Field.MINUTE || field == Field.HOUR) && fields[position].matches("\\*/\\d+")) {
            return fields[position];
        }
        String[] alone = {"*", "*", "*", "*", "*", "*"};
        alone[position] = fields[position];
        CronExpression parsed = CronExpression.parse(String.join(" ", alone));
        List<String> values = IntStream.rangeClosed(field.first, field.last)
                .filter(value ->
                        field.time(value).equals(parsed.next(field.time(value).minusSeconds(1))))
                .mapToObj(Integer::toString)
                .toList();
        return values.size() == field.last - field.first + 1 ? "*" : String.join(",", values);
    }

    private static IllegalArgumentException unsupported(String expression, String why) {
        return new IllegalArgumentException("the cron expression \"" + expression + "\" is not supported: " + why);
    }
}
