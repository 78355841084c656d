package example.wharf.spring

import com.fasterxml.jackson.annotation.JsonTypeInfo
import com.fasterxml.jackson.core.type.TypeReference
import example.wharf.JobContext
import example.wharf.NewJob
import example.wharf.WharfClient
import example.wharf.testing.HandlerRunner
import example.wharf.testing.WharfExtension
import example.wharf.testing.WharfNode
import org.assertj.core.api.Assertions.assertThat
import org.junit.jupiter.api.Tag
import org.junit.jupiter.api.Test
import org.junit.jupiter.api.extension.ExtendWith
import java.math.BigDecimal
import java.time.Duration
import java.time.Instant
import java.time.LocalDate
import java.time.ZonedDateTime
import java.util.UUID

/** Kotlin's everyday types arrive equal as a payload, a step's result and a job's result. */
@Tag("full")
@ExtendWith(WharfExtension::class)
class KotlinTypesTest {
    data class Defaults(val days: Long = 30, val percent: Int = 100, val note: String = "$days days")

    data class Nullable(val coupon: String? = "WELCOME", val limit: Int?)

    data class Flags(val isDryRun: Boolean = false, val isUrgent: Boolean? = null, val eTag: String = "")

    @JvmInline
    value class UserId(val value: Long)

    @JvmInline
    value class Email(val address: String)

    data class Values(val user: UserId, val boss: UserId?, val email: Email?, val team: List<UserId>, var owner: UserId = UserId(1))

    @JsonTypeInfo(use = JsonTypeInfo.Id.SIMPLE_NAME)
    sealed interface Payment

    data class Card(val cents: Long) : Payment

    data object Free : Payment

    data class Order(val first: Payment, val others: List<Payment>)

    object Ping

    enum class Size {
        SMALL,
        LARGE {
            override fun toString() = "XL"
        },
    }

    data class Page<T>(val items: List<T>, val next: Page<T>? = null)

    data class Containers(val tags: Set<String>, val counts: Map<Size, List<Int>>, val ends: Pair<Long, Long>, val none: List<Int>)

    data class Times(val at: Instant, val day: LocalDate, val every: Duration, val start: ZonedDateTime)

    data class Price(val amount: BigDecimal)

    data class Upload(val id: UUID)

    /** A value, and the JSON that version 0.5.0 has stored for it, if it could store it whole. */
    private class Case<T>(val value: T, val type: TypeReference<T>, val stored: String?)

    private inline fun <reified T> case(value: T, stored: String?) = Case(value, object : TypeReference<T>() {}, stored)

    private val json = WharfClient.newObjectMapper()
    private val berlin = ZonedDateTime.parse("2030-01-10T09:00+01:00[Europe/Berlin]")
    private val times = Times(Instant.ofEpochSecond(1, 5), LocalDate.of(2030, 1, 10), Duration.ofMillis(1500), berlin)

    private val cases = listOf(
        case(Defaults(365, 0), """{"days":365,"percent":0,"note":"365 days"}"""),
        case(Nullable(null, null), """{"coupon":null,"limit":null}"""),
        case(Flags(isDryRun = true, isUrgent = true, eTag = "abc"), """{"dryRun":true,"urgent":true,"etag":"abc"}"""),
        case(Values(UserId(7), UserId(8), Email("a@b"), listOf(UserId(9)), UserId(10)), """{"team":[{"value":9}],"user-5C729Kk":7,"boss-ANcDKF4":{"value":8},"email-YgHtfp0":"a@b","owner-5C729Kk":10}"""),
        case(Values(UserId(7), null, null, listOf()), """{"team":[],"user-5C729Kk":7,"boss-ANcDKF4":null,"email-YgHtfp0":null,"owner-5C729Kk":1}"""),
        case(UserId(7), """{"value":7}"""),
        case(Order(Free, listOf(Card(500), Free)), """{"first":{"@type":"Free"},"others":[{"@type":"Card","cents":500},{"@type":"Free"}]}"""),
        case(listOf(Card(500), Free), null),
        case(Ping, "{}"),
        case(Size.LARGE, """"LARGE""""),
        case(Page(listOf(mapOf("a" to Flags(true))), Page(listOf())), """{"items":[{"a":{"dryRun":true,"urgent":null,"etag":""}}],"next":{"items":[],"next":null}}"""),
        case(Page(listOf(Page(listOf(Card(1), Free)))), null),
        case(Page(listOf(UserId(7))), """{"items":[{"value":7}],"next":null}"""),
        case(Containers(setOf("b", "a"), mapOf(Size.LARGE to listOf(1, 2)), 1L to 2L, emptyList()), """{"tags":["b","a"],"counts":{"LARGE":[1,2]},"ends":{"first":1,"second":2},"none":[]}"""),
        case(times, null),
        case(times.copy(start = berlin.withFixedOffsetZone()), """{"at":"1970-01-01T00:00:01.000000005Z","day":"2030-01-10","every":1.500000000,"start":"2030-01-10T09:00:00+01:00"}"""),
        case(Price(BigDecimal("1.123456789012345678900")), """{"amount":1.123456789012345678900}"""),
        case(Upload(UUID(0, 7)), """{"id":"00000000-0000-0000-0000-000000000007"}"""),
        case(mapOf(UserId(7) to Email("a@b")), null),
    )

    class Listeners {
        @WharfListener(queue = "q", kind = "values")
        fun values(job: Page<Values>, context: JobContext) = context.step("copy", Values::class.java) { job.items.single() }

        @WharfListener(queue = "q", kind = "user")
        fun next(context: JobContext, user: UserId) = UserId(user.value + context.attempt())
    }

    private fun <T> assertArrives(case: Case<T>, node: WharfNode) {
        val kind = UUID.randomUUID().toString()
        val worker = node.client().newWorker().handle<T>("q", kind, case.type.type) { payload, context ->
            assertThat(payload).isEqualTo(case.value)
            val result = context.step("copy", case.type) { payload }
            context.sleep("replay", Duration.ZERO)
            assertThat(result).isEqualTo(case.value)
            result
        }
        worker.start().use {
            val job = node.client().submit(NewJob.of("q", case.value).kind(kind).maxAttempts(1))
            assertThat(job.result(case.type, null)).isEqualTo(case.value)
        }
    }

    @Test
    fun eachTypeArrivesEqual(node: WharfNode) {
        cases.forEach { assertArrives(it, node) }
    }

    @Test
    fun aListenerTakesAndReturnsThem(node: WharfNode) {
        Applications.run(node.addr(), listOf(Listeners::class.java)).use { context ->
            val wharf = context.getBean(Wharf::class.java)
            val values = Values(UserId(7), UserId(8), Email("a@b"), listOf(UserId(9)))
            assertThat(wharf.enqueue(NewJob.of("q", Page(listOf(values))).kind("values")).result(Values::class.java)).isEqualTo(values)
            assertThat(wharf.enqueue(NewJob.of("q", UserId(7)).kind("user")).result(UserId::class.java)).isEqualTo(UserId(8))
        }
    }

    @Test
    fun whatTheLastReleaseHasStoredIsStillReadAndWritten(node: WharfNode, runner: HandlerRunner) {
        for (case in cases.filter { it.stored != null }) {
            val job = NewJob.of("q", case.stored).contentType("application/json").kind("kind")
            val outcome = runner.handle<Any>(job, case.type.type) { payload, _ -> payload == case.value }
            assertThat(outcome.result(Boolean::class.javaObjectType)).`as`(case.stored).isTrue()
            assertThat(json.readTree(node.client().encode(NewJob.of("q", case.value)).payload.toByteArray())).isEqualTo(json.readTree(case.stored))
        }
    }
}
