package example.wharf.spring

import com.fasterxml.jackson.annotation.JsonAlias
import com.fasterxml.jackson.annotation.JsonIgnore
import com.fasterxml.jackson.annotation.JsonIgnoreProperties
import com.fasterxml.jackson.annotation.JsonInclude
import com.fasterxml.jackson.annotation.JsonInclude.Include
import com.fasterxml.jackson.annotation.JsonProperty
import com.fasterxml.jackson.core.type.TypeReference
import example.wharf.NewJob
import example.wharf.WharfClient
import example.wharf.testing.HandlerRunner
import org.assertj.core.api.Assertions.assertThat
import org.assertj.core.api.Assertions.assertThatThrownBy
import org.junit.jupiter.api.Tag
import org.junit.jupiter.api.Test
import java.lang.reflect.Type
import java.time.Instant
import kotlin.time.Duration
import kotlin.time.Duration.Companion.seconds

/** Kotlin's module is on the class path. The oracle is a mapper without it, with which queued jobs were written. */
@Tag("full")
class KotlinPayloadTest {
    @JvmInline
    value class UserId(val value: Long)

    @JsonInclude(Include.NON_NULL)
    data class NonNull(val id: Long, val coupon: String? = "WELCOME", val locale: String = "en", val limit: Int = 10)

    @JsonInclude(Include.NON_DEFAULT)
    data class NonDefault(val id: Long, val retries: Int = 3, val isLoud: Boolean = true)

    data class NonEmpty(val id: Long, @get:JsonInclude(Include.NON_EMPTY) val channels: List<String>? = listOf("mail"))

    data class NoArguments(var id: Long, var locale: String) {
        constructor() : this(0, "en")
    }

    data class Order(val id: Long, val paid: Instant?) {
        val isPaid get() = paid != null
        val buyer get() = UserId(id)
    }

    data class Task(val id: Long, val name: String) {
        var isDone = false
            private set

        fun finish() = apply { isDone = true }

        override fun toString() = "$id $isDone"
    }

    data class Delay(@get:JvmName("getTime") @set:JvmName("setTime") var time: Duration = Duration.ZERO, var id: Long = 0)

    data class Timeout(val id: Long, val time: Duration)

    data class NamedTimeout(val id: Long, @get:JsonProperty("time") @get:JsonAlias("time-UwyO8pc") val time: Duration, val tries: Int = 3)

    data class Owner(@get:JsonProperty("user") @set:JsonProperty("user") var user: UserId = UserId(0), var id: Long = 0)

    data class Level(val id: Long, val isAdmin: Int)

    data class Role(val id: Long, val isAdmin: Int = 0)

    data class Due(val id: Long, private val zone: String? = null) {
        val day get() = id / 24
    }

    data class Price(val currency: String, private val cents: Long)

    data class Cart(private val _lines: MutableList<String> = mutableListOf()) {
        val lines: List<String> get() = _lines
    }

    data class Expire(val days: Long = 30) {
        private val limit = java.time.Duration.ofDays(days)
        val hours by lazy { limit.toHours() }

        override fun toString() = "$hours"
    }

    data class Debt(val id: Long, val cents: Long) {
        constructor(id: Long) : this(id, 0)

        val isPaid get() = cents == 0L

        fun settle(amount: Long) = copy(cents = cents - amount)
    }

    @JsonInclude(Include.NON_DEFAULT)
    data class AllDefaults(val retries: Int = 3, val coupon: String? = "WELCOME")

    @JsonInclude(Include.NON_EMPTY)
    data class Sparse(val cents: Long, val tags: List<String> = listOf("new"), val percent: Int = 100)

    data class Cached(val id: Long, @JsonIgnore val cache: String = "", @Transient val hits: Int = 0) {
        override fun toString() = "$id"
    }

    @JsonIgnoreProperties("seen")
    data class Scratch(val id: Long, @JsonIgnore val tmp: Int, @get:JsonIgnore val hits: Long, @field:JsonIgnore val warm: Boolean, val seen: Int)

    data class Span<T : Comparable<T>>(val from: T, val others: List<T>)

    private val plain = WharfClient.newObjectMapper()

    private fun deliver(payload: Any, type: Type = payload.javaClass) =
        HandlerRunner().handle<Any>(NewJob.of("q", payload).kind("kind"), type) { job, _ -> "$job" }.result(String::class.java)

    @Test
    fun theModuleChangesNeitherTheBytesNorTheValue() {
        val payloads = listOf(
            NonNull(1, coupon = null), NonDefault(1, 0, false), NoArguments(1, "de"), Order(1, Instant.EPOCH), Task(1, "a").finish(),
            Delay(5.seconds), NamedTimeout(1, 5.seconds), Owner(UserId(7)), Due(48), "a" to 1,
            Timeout(1, 5.seconds), Expire(365), Debt(7, 500), AllDefaults(), AllDefaults(0, null), Sparse(0, listOf(), 0), Cached(1, "a", 2),
            Scratch(1, 0, 0, false, 0),
        )
        WharfClient.builder().environment(mapOf()).build().use { client ->
            for (payload in payloads) {
                assertThat(client.encode(NewJob.of("q", payload)).payload.toStringUtf8()).isEqualTo(plain.writeValueAsString(payload))
                assertThat(deliver(payload)).isEqualTo("$payload")
            }
        }
    }

    @Test
    fun onlyAKeyThatIsAlwaysWrittenGetsItsDefault() {
        assertThat(deliver(mapOf("id" to 1), NonNull::class.java)).isEqualTo("${NonNull(1, coupon = null)}")
        assertThat(deliver(NonEmpty(1, listOf()))).isEqualTo("${NonEmpty(1, null)}")
        assertThat(deliver(mapOf("cents" to 1), Sparse::class.java)).isEqualTo("${Sparse(1, listOf(), 100)}")
    }

    @Test
    fun noNumberIsMadeUp() {
        val payloads = listOf(
            mapOf("id" to 1) to Debt::class.java,
            mapOf("id" to 1, "cents" to null) to Debt::class.java,
            mapOf("percent" to 1) to Sparse::class.java,
        )
        for ((payload, type) in payloads) {
            assertThatThrownBy { deliver(payload, type) }.rootCause().hasMessageContaining("its property cents is missing")
        }
    }

    @Test
    fun aValueThatWouldChangeIsRefused() {
        val lossy = mapOf(Level(1, 2) to "isAdmin", Due(48, "UTC") to "zone", Price("EUR", 1999) to "cents", Cart(mutableListOf("book")) to "_lines")
        for ((payload, property) in lossy) {
            assertThatThrownBy { deliver(payload) }.isInstanceOf(IllegalArgumentException::class.java).hasMessageContaining("its property $property")
        }
    }

    @Test
    fun aResultNeverArrivesAsAnotherValue() {
        fun returning(result: Any) = HandlerRunner().handle<Any?>(null) { _, _ -> result }
        assertThat(returning(Role(1, 2)).failure().orElseThrow()).hasMessageContaining("its property isAdmin")
        assertThat(returning(Due(48, "UTC")).failure().orElseThrow()).hasMessageContaining("its property zone")
        val unreadable = returning(Price("EUR", 1999))
        assertThat(unreadable.failure()).isEmpty()
        assertThatThrownBy { unreadable.result(Price::class.java) }.hasStackTraceContaining("its property cents is missing")
    }

    @Test
    fun aTypeParameterCanHaveABound() {
        val span = Span("a", listOf("b"))
        assertThat(deliver(span, object : TypeReference<Span<String>>() {}.type)).isEqualTo("$span")
    }

    @Test
    fun aValueClassCanBeGivenAName() {
        assertThat(deliver(Timeout(1, 5.seconds), NamedTimeout::class.java)).isEqualTo("${NamedTimeout(1, 5.seconds)}")
    }
}
