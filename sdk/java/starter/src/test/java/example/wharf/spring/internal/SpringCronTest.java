package example.wharf.spring.internal;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class SpringCronTest {
    @ParameterizedTest
    @CsvSource(
            delimiter = '|',
            value = {
                "0 */15 * * * *          | */15 * * * *",
                "0 5/20 8-10 ? JAN,mar * | 5,25,45 8,9,10 * 1,3 *",
                "0 0 0 */10 * ?          | 0 0 1,11,21,31 * *",
                "0 0 0 * * */2           | 0 0 * * 0,1,3,5",
                "0 0 0 1-31 JUL WED      | 0 0 * 7 3",
                "00 0 12 * * SAT-SUN     | 0 12 * * 0,6",
                "30 9 * * 1              | 30 9 * * 1",
                "@Midnight               | @midnight"
            })
    void anExpressionKeepsItsMeaning(String spring, String crontab) {
        assertThat(SpringCron.toCrontab(spring)).isEqualTo(crontab);
    }

    @ParameterizedTest
    @CsvSource(
            delimiter = '|',
            value = {
                "30 0 * * * *    | second 0",
                "0 0 0 L * *     | no L, W or #",
                "0 0 0 ? * FRI#2 | no L, W or #",
                "0 0 0 13 * FRI  | both the day of the month and the day of the week",
                "0 61 * * * *    | 61",
                "daily           | 6 fields"
            })
    void anyOtherSaysWhyNot(String spring, String reason) {
        assertThatThrownBy(() -> SpringCron.toCrontab(spring))
                .isInstanceOf(IllegalArgumentException.class)
                .hasMessageContaining(reason);
    }
}
