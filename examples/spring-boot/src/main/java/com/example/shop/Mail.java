package com.example.shop;

import example.wharf.JobContext;
import example.wharf.spring.Recurring;
import example.wharf.spring.WharfListener;
import java.time.Duration;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.stereotype.Service;

@Service
public class Mail {
    private static final Logger LOG = LoggerFactory.getLogger(Mail.class);

    /** The job occupies no worker while it sleeps, and a restart repeats no step that has finished. */
    @WharfListener(queue = "mail", concurrency = 8)
    public void welcome(Welcome job, JobContext context) {
        context.step("greet", () -> LOG.info("welcomed user {}", job.userId()));
        context.sleep("settle-in", Duration.ofDays(3));
        context.step("tips", () -> LOG.info("sent tips to user {}", job.userId()));
    }

    @WharfListener(queue = "mail")
    @Recurring(cron = "0 0 9 * * MON", zone = "Europe/Berlin")
    public void newsletter() {
        LOG.info("sent the newsletter");
    }
}
